//! A reliable-connected queue pair.
//!
//! Memory windows are deallocated before their queue pair is destroyed. In soft-RoCE they hold a reference to
//! the queue pair, so the reverse order blocks for almost a minute.

use std::ffi::c_int;
use std::mem::zeroed;
use std::ptr::{self, NonNull};

use rdma_sys::{
    bind_mw_t, ibv_access_flags, ibv_create_qp, ibv_destroy_qp, ibv_modify_qp, ibv_mw, ibv_mw_bind_info,
    ibv_post_recv, ibv_post_send, ibv_qp, ibv_qp_attr, ibv_qp_attr_mask as Mask, ibv_qp_init_attr,
    ibv_qp_state, ibv_qp_type, ibv_recv_wr, ibv_send_flags, ibv_send_wr, ibv_sge, ibv_wr_opcode, rdma_t,
};
use velo_fabric::rdma::table::{
    BATCH, ConnectionInfo, PairRequest, ReceiveRequest, WORK_BIND, WORK_INVALIDATE, WORK_READ, WORK_SEND,
    WorkRequest,
};

use crate::device::Device;
use crate::queue::Queue;
use crate::verbs::{check_status, non_null};

/// The ACK timeout (4.096 µs · 2^14 = 67 ms) and the retry count.
const ACK_TIMEOUT: u8 = 14;
const RETRIES: u8 = 7;
/// After "receiver not ready", retry every 0.64 ms without limit. The fabric's stall timeout ends that.
const RNR_TIMER: u8 = 12;
const RNR_RETRIES: u8 = 7;
const HOP_LIMIT: u8 = 64;

pub struct Pair {
    pair: NonNull<ibv_qp>,
    port: u8,
    needs_grh: bool,
    traffic_class: u8,
    service_level: u8,
    reads_out: u8,
    reads_in: u8,
}

impl Pair {
    pub fn new(
        device: &Device,
        queue: &Queue,
        request: &PairRequest,
        connection_info: &mut ConnectionInfo,
    ) -> Result<Self, c_int> {
        let state = device.port_state()?;
        // SAFETY: zeroed attributes are valid. The domain and the queue outlive the queue pair.
        let pair = unsafe {
            let mut attr: ibv_qp_init_attr = zeroed();
            (attr.send_cq, attr.recv_cq) = (queue.queue.as_ptr(), queue.queue.as_ptr());
            attr.qp_type = ibv_qp_type::IBV_QPT_RC;
            attr.cap.max_send_wr = request.sends;
            attr.cap.max_recv_wr = request.receives;
            (attr.cap.max_send_sge, attr.cap.max_recv_sge) = (1, 1);
            attr.cap.max_inline_data = request.inline_bytes;
            non_null(ibv_create_qp(device.domain.as_ptr(), &mut attr))?
        };
        let this = Self {
            pair,
            port: device.port,
            needs_grh: state.needs_grh,
            traffic_class: device.traffic_class,
            service_level: device.service_level,
            reads_out: device.reads_out,
            reads_in: device.reads_in,
        };
        // SAFETY: as above.
        let mut attr: ibv_qp_attr = unsafe { zeroed() };
        attr.qp_state = ibv_qp_state::IBV_QPS_INIT;
        attr.port_num = device.port;
        attr.pkey_index = state.partition_index;
        // Allow remote reads, but never remote writes.
        attr.qp_access_flags = ibv_access_flags::IBV_ACCESS_REMOTE_READ.0;
        let mask =
            Mask::IBV_QP_STATE | Mask::IBV_QP_PKEY_INDEX | Mask::IBV_QP_PORT | Mask::IBV_QP_ACCESS_FLAGS;
        if let Err(error) = this.modify(&mut attr, mask) {
            // SAFETY: `this` is not used again.
            unsafe { this.destroy() };
            return Err(error);
        }
        // SAFETY: the queue pair was created above.
        let number = unsafe { (*pair.as_ptr()).qp_num };
        *connection_info = ConnectionInfo {
            number,
            sequence: connection_info.sequence & 0x00ff_ffff,
            mtu: state.mtu,
            lid: state.lid.into(),
            reads_in: device.reads_in.into(),
            ..*connection_info
        };
        Ok(this)
    }

    fn modify(&self, attr: &mut ibv_qp_attr, mask: Mask) -> Result<(), c_int> {
        // SAFETY: the queue pair lives as long as `self`.
        check_status(unsafe { ibv_modify_qp(self.pair.as_ptr(), attr, mask.0 as c_int) })
    }

    pub fn connect(
        &self,
        gid_index: u32,
        local: &ConnectionInfo,
        remote: &ConnectionInfo,
    ) -> Result<(), c_int> {
        let gid_index = u8::try_from(gid_index).map_err(|_| -libc::EINVAL)?;
        // SAFETY: zeroed attributes are valid.
        let mut attr: ibv_qp_attr = unsafe { zeroed() };
        attr.qp_state = ibv_qp_state::IBV_QPS_RTR;
        attr.path_mtu = local.mtu.min(remote.mtu);
        attr.dest_qp_num = remote.number;
        attr.rq_psn = remote.sequence & 0x00ff_ffff;
        attr.max_dest_rd_atomic = self.reads_in;
        attr.min_rnr_timer = RNR_TIMER;
        attr.ah_attr.port_num = self.port;
        attr.ah_attr.sl = self.service_level;
        attr.ah_attr.dlid = remote.lid as u16;
        if self.needs_grh || remote.lid == 0 {
            attr.ah_attr.is_global = 1;
            attr.ah_attr.grh.sgid_index = gid_index;
            attr.ah_attr.grh.hop_limit = HOP_LIMIT;
            attr.ah_attr.grh.traffic_class = self.traffic_class;
            attr.ah_attr.grh.dgid.raw = remote.gid;
        }
        let mask = Mask::IBV_QP_STATE
            | Mask::IBV_QP_AV
            | Mask::IBV_QP_PATH_MTU
            | Mask::IBV_QP_DEST_QPN
            | Mask::IBV_QP_RQ_PSN
            | Mask::IBV_QP_MAX_DEST_RD_ATOMIC
            | Mask::IBV_QP_MIN_RNR_TIMER;
        self.modify(&mut attr, mask)?;
        // SAFETY: as above.
        let mut attr: ibv_qp_attr = unsafe { zeroed() };
        attr.qp_state = ibv_qp_state::IBV_QPS_RTS;
        attr.timeout = ACK_TIMEOUT;
        attr.retry_cnt = RETRIES;
        attr.rnr_retry = RNR_RETRIES;
        attr.sq_psn = local.sequence & 0x00ff_ffff;
        attr.max_rd_atomic = self.reads_out.min(remote.reads_in.min(u8::MAX.into()) as u8);
        let mask = Mask::IBV_QP_STATE
            | Mask::IBV_QP_TIMEOUT
            | Mask::IBV_QP_RETRY_CNT
            | Mask::IBV_QP_RNR_RETRY
            | Mask::IBV_QP_SQ_PSN
            | Mask::IBV_QP_MAX_QP_RD_ATOMIC;
        self.modify(&mut attr, mask)
    }

    pub fn set_error_state(&self) -> Result<(), c_int> {
        // SAFETY: as above.
        let mut attr: ibv_qp_attr = unsafe { zeroed() };
        attr.qp_state = ibv_qp_state::IBV_QPS_ERR;
        self.modify(&mut attr, Mask::IBV_QP_STATE)
    }

    /// # Safety
    /// The memory, windows and regions of each request must live until it completes.
    pub unsafe fn post_send(&self, work: &[WorkRequest]) -> usize {
        let count = work.len().min(BATCH);
        // SAFETY: zeros are valid for these C structs.
        let (mut buffers, mut requests): ([ibv_sge; BATCH], [ibv_send_wr; BATCH]) =
            unsafe { (zeroed(), zeroed()) };
        for (buffer, work) in buffers.iter_mut().zip(work) {
            *buffer = ibv_sge { addr: work.address as u64, length: work.len, lkey: work.lkey as u32 };
        }
        let memory = buffers.as_mut_ptr();
        for (i, work) in work[..count].iter().enumerate() {
            let request = &mut requests[i];
            request.wr_id = work.id;
            if work.signalled != 0 {
                request.send_flags |= ibv_send_flags::IBV_SEND_SIGNALED.0;
            }
            match work.kind {
                WORK_READ | WORK_SEND => {
                    request.sg_list = memory.wrapping_add(i);
                    request.num_sge = 1;
                    if work.kind == WORK_READ {
                        request.opcode = ibv_wr_opcode::IBV_WR_RDMA_READ;
                        request.wr.rdma = rdma_t { remote_addr: work.remote, rkey: work.rkey };
                    } else {
                        request.opcode = ibv_wr_opcode::IBV_WR_SEND;
                        request.send_flags |= ibv_send_flags::IBV_SEND_INLINE.0;
                    }
                }
                WORK_BIND => {
                    request.opcode = ibv_wr_opcode::IBV_WR_BIND_MW;
                    let bind_info = ibv_mw_bind_info {
                        mr: work.region.cast(),
                        addr: work.address as u64,
                        length: work.len.into(),
                        mw_access_flags: ibv_access_flags::IBV_ACCESS_REMOTE_READ.0,
                    };
                    request.bind_mw_tso_union.bind_mw =
                        bind_mw_t { mw: work.window.cast(), rkey: work.rkey, bind_info };
                }
                WORK_INVALIDATE => {
                    request.opcode = ibv_wr_opcode::IBV_WR_LOCAL_INV;
                    request.imm_data_invalidated_rkey_union.invalidated_rkey = work.rkey;
                }
                _ => return 0,
            }
        }
        // SAFETY: the list outlives the call, and the caller guarantees the memory that it refers to.
        let posted = post(
            &mut requests[..count],
            |request, next| request.next = next,
            |first, bad| unsafe { ibv_post_send(self.pair.as_ptr(), first, bad) },
        );
        for bound in work[..posted].iter().filter(|work| work.kind == WORK_BIND) {
            // Providers read the current key from the window's struct, and leave updating it to the
            // application.
            // SAFETY: the caller keeps the window alive.
            unsafe { (*bound.window.cast::<ibv_mw>()).rkey = bound.rkey };
        }
        posted
    }

    /// # Safety
    /// Each buffer must live until it receives a message or the queue pair is destroyed.
    pub unsafe fn post_recv(&self, buffers: &[ReceiveRequest]) -> usize {
        let count = buffers.len().min(BATCH);
        // SAFETY: zeros are valid for these C structs.
        let (mut memory, mut requests): ([ibv_sge; BATCH], [ibv_recv_wr; BATCH]) =
            unsafe { (zeroed(), zeroed()) };
        for (memory, buffer) in memory.iter_mut().zip(buffers) {
            *memory = ibv_sge { addr: buffer.address as u64, length: buffer.len, lkey: buffer.lkey as u32 };
        }
        let memory = memory.as_mut_ptr();
        for (i, buffer) in buffers[..count].iter().enumerate() {
            requests[i].wr_id = buffer.id;
            requests[i].sg_list = memory.wrapping_add(i);
            requests[i].num_sge = 1;
        }
        // SAFETY: as in `work`.
        post(
            &mut requests[..count],
            |request, next| request.next = next,
            |first, bad| unsafe { ibv_post_recv(self.pair.as_ptr(), first, bad) },
        )
    }

    /// Destroys the queue pair. A failed call may be repeated.
    ///
    /// # Safety
    /// `self` must not be used after a successful call.
    pub unsafe fn destroy(&self) -> c_int {
        // SAFETY: the handle came from `new`, and is destroyed once.
        check_status(unsafe { ibv_destroy_qp(self.pair.as_ptr()) }).err().unwrap_or(0)
    }
}

/// Links the requests into a list and posts it. Returns the number that the device accepted.
fn post<T>(
    requests: &mut [T],
    link: impl Fn(&mut T, *mut T),
    submit: impl FnOnce(*mut T, *mut *mut T) -> c_int,
) -> usize {
    if requests.is_empty() {
        return 0;
    }
    let first = requests.as_mut_ptr();
    for (i, request) in requests.iter_mut().enumerate().rev().skip(1) {
        link(request, first.wrapping_add(i + 1));
    }
    let first = requests.as_mut_ptr();
    let mut bad = ptr::null_mut();
    if submit(first, &mut bad) == 0 {
        return requests.len();
    }
    (0..requests.len()).find(|i| ptr::eq(first.wrapping_add(*i), bad)).unwrap_or(0)
}
