//! A completion queue with its event channel.

use std::ffi::c_int;
use std::mem::zeroed;
use std::ptr::{self, NonNull};

use rdma_sys::{
    ibv_ack_cq_events, ibv_comp_channel, ibv_cq, ibv_create_comp_channel, ibv_create_cq,
    ibv_destroy_comp_channel, ibv_destroy_cq, ibv_get_cq_event, ibv_poll_cq, ibv_req_notify_cq, ibv_wc,
};
use velo_fabric::rdma::table::{BATCH, WorkCompletion};

use crate::device::Device;
use crate::verbs::{check_status, errno, non_null};

pub struct Queue {
    pub queue: NonNull<ibv_cq>,
    channel: NonNull<ibv_comp_channel>,
}

impl Queue {
    pub fn new(device: &Device, entries: u32) -> Result<Self, c_int> {
        let entries = c_int::try_from(entries).map_err(|_| -libc::EINVAL)?;
        // SAFETY: the context is open. The channel is only destroyed if no queue uses it.
        unsafe {
            let context = device.context.as_ptr();
            let channel = non_null(ibv_create_comp_channel(context))?;
            let descriptor = (*channel.as_ptr()).fd;
            let flags = libc::fcntl(descriptor, libc::F_GETFL);
            let fcntl_failed =
                flags < 0 || libc::fcntl(descriptor, libc::F_SETFL, flags | libc::O_NONBLOCK) < 0;
            let queue = if fcntl_failed {
                Err(errno())
            } else {
                non_null(ibv_create_cq(context, entries, ptr::null_mut(), channel.as_ptr(), 0))
            };
            match queue {
                Ok(queue) => Ok(Self { queue, channel }),
                Err(error) => {
                    ibv_destroy_comp_channel(channel.as_ptr());
                    Err(error)
                }
            }
        }
    }

    pub fn descriptor(&self) -> c_int {
        // SAFETY: the channel lives as long as `self`.
        unsafe { (*self.channel.as_ptr()).fd }
    }

    pub fn poll(&self, to: &mut [WorkCompletion]) -> Result<usize, c_int> {
        // SAFETY: a zeroed `ibv_wc` is valid.
        let mut completions: [ibv_wc; BATCH] = unsafe { zeroed() };
        let max = to.len().min(BATCH);
        // SAFETY: the count is at most the length of the array.
        let count = unsafe { ibv_poll_cq(self.queue.as_ptr(), max as i32, completions.as_mut_ptr()) };
        if count < 0 {
            return Err(-libc::EIO);
        }
        for (to, completions) in to.iter_mut().zip(&completions[..count as usize]) {
            *to = WorkCompletion {
                id: completions.wr_id,
                number: completions.qp_num,
                status: completions.status,
                len: completions.byte_len,
                vendor: completions.vendor_err,
            };
        }
        Ok(count as usize)
    }

    pub fn arm(&self) -> Result<(), c_int> {
        // SAFETY: `self` owns the channel and the queue. Every received event is acknowledged.
        unsafe {
            let mut queue = ptr::null_mut();
            let mut context = ptr::null_mut();
            let mut count = 0;
            while ibv_get_cq_event(self.channel.as_ptr(), &mut queue, &mut context) == 0 {
                count += 1;
            }
            let error = errno();
            if count > 0 {
                ibv_ack_cq_events(self.queue.as_ptr(), count);
            } else if error != -libc::EAGAIN {
                return Err(error);
            }
            check_status(ibv_req_notify_cq(self.queue.as_ptr(), 0))
        }
    }

    pub fn destroy(self) -> c_int {
        // SAFETY: the table's contract says that no pair uses it any more.
        unsafe {
            let result = check_status(ibv_destroy_cq(self.queue.as_ptr()));
            ibv_destroy_comp_channel(self.channel.as_ptr());
            result.err().unwrap_or(0)
        }
    }
}
