//! One endpoint of libfabric, and the operations that its queue pairs have in flight on it.

use std::collections::{HashMap, VecDeque};
use std::ffi::c_int;
use std::ptr::{NonNull, null_mut};
use std::time::Instant;

use velo_fabric::rdma::table::{
    ConnectionInfo, DeviceHandle, ENDPOINT_BYTES, EndpointName, ReceiveRequest, RegionHandle, WORK_READ,
    WORK_SEND, WorkCompletion, WorkRequest,
};

use crate::addresses::Addresses;
use crate::pair::{DATAGRAM_BYTES, Datagram, Pair, PairId};
use crate::shim::{self, Access, Completion, EndpointHandle, check};

/// Operations in flight. Each has a slot with a buffer, and the first slots are for receiving.
const SLOTS: usize = 4_096;
const RECEIVE_SLOTS: usize = 256;
/// `IBV_WC_REM_ACCESS_ERR` and `IBV_WC_RETRY_EXC_ERR`.
const STATUS_DENIED: u32 = 10;
const STATUS_UNREACHABLE: u32 = 12;

pub struct Endpoint {
    /// `None` once it is closed.
    handle: Option<NonNull<EndpointHandle>>,
    name: EndpointName,
    /// The provider's descriptor to wait on, if it has one.
    pub descriptor: Option<c_int>,
    /// One registered buffer for each slot. The provider writes to them at any time, so they are never borrowed together.
    buffers: NonNull<[[u8; DATAGRAM_BYTES]]>,
    region: *mut RegionHandle,
    buffer_key: u64,
    /// The pair and the serial number of the work in each slot.
    owners: Vec<Option<(u32, u64)>>,
    free_slots: Vec<usize>,
    unposted_receives: Vec<usize>,
    pairs: HashMap<u32, Pair>,
    last_number: u32,
    /// Pairs with work that the provider has not accepted yet.
    blocked: VecDeque<u32>,
    addresses: Addresses,
    pub reports: VecDeque<WorkCompletion>,
    pub last_completion: Instant,
}

// SAFETY: the domain is thread-safe, and this value owns the endpoint and the buffers.
unsafe impl Send for Endpoint {}

impl Endpoint {
    /// # Safety
    /// The domain stays open as long as the endpoint exists.
    pub unsafe fn open(domain: *mut DeviceHandle) -> Result<Self, c_int> {
        let mut this = Self {
            handle: None,
            name: EndpointName::default(),
            descriptor: None,
            buffers: NonNull::from(vec![[0; DATAGRAM_BYTES]; SLOTS].leak()),
            region: null_mut(),
            buffer_key: 0,
            owners: vec![None; SLOTS],
            free_slots: (RECEIVE_SLOTS..SLOTS).collect(),
            unposted_receives: (0..RECEIVE_SLOTS).collect(),
            pairs: HashMap::new(),
            last_number: 0,
            blocked: VecDeque::new(),
            addresses: Addresses::default(),
            reports: VecDeque::new(),
            last_completion: Instant::now(),
        };
        let mut handle = null_mut();
        let mut descriptor = -1;
        let mut len = ENDPOINT_BYTES;
        // SAFETY: the domain is open, `drop` frees the buffers last, and the name has room for `len` bytes.
        unsafe {
            let (region, keys) =
                shim::register(domain, this.buffer(0).cast(), SLOTS * DATAGRAM_BYTES, Access::Messages)?;
            (this.region, this.buffer_key) = (region, keys.lkey);
            check(shim::velo_open_endpoint(
                domain,
                SLOTS,
                &mut handle,
                &mut descriptor,
                this.name.bytes.as_mut_ptr(),
                &mut len,
            ))?;
        }
        this.handle = NonNull::new(handle);
        this.name.len = len as u32;
        this.descriptor = (descriptor >= 0).then_some(descriptor);
        this.post_receives()?;
        Ok(this)
    }

    /// Ends all operations. Only the destruction of pairs works afterwards.
    pub fn close(&mut self) -> Result<(), c_int> {
        if let Some(handle) = self.handle {
            let has_reads = self.pairs.values().any(|pair| pair.reads_in_flight > 0);
            // SAFETY: the endpoint is open, and is not used after a success.
            check(unsafe { shim::velo_close_endpoint(handle.as_ptr(), has_reads) })?;
        }
        self.handle = None;
        self.pairs.values_mut().for_each(|pair| (pair.has_failed, pair.reads_in_flight) = (true, 0));
        Ok(())
    }

    fn handle(&self) -> Result<*mut EndpointHandle, c_int> {
        self.handle.map(NonNull::as_ptr).ok_or(-libc::ECONNRESET)
    }

    fn buffer(&self, slot: usize) -> *mut [u8; DATAGRAM_BYTES] {
        self.buffers.cast::<[u8; DATAGRAM_BYTES]>().as_ptr().wrapping_add(slot)
    }

    pub fn has_pairs(&self) -> bool {
        !self.pairs.is_empty()
    }

    pub fn is_blocked(&self) -> bool {
        !self.blocked.is_empty()
    }

    pub fn pair(&mut self, number: u32) -> Option<&mut Pair> {
        self.pairs.get_mut(&number)
    }

    /// Adds a pair, and fills in its end of the connection.
    pub fn add_pair(&mut self, end: &mut ConnectionInfo) -> u32 {
        let candidates = (1..).map(|step| (self.last_number + step) & 0xff_ffff);
        let number =
            candidates.into_iter().find(|number| !self.pairs.contains_key(number)).unwrap_or_default();
        self.last_number = number;
        let sequence = end.sequence & 0xff_ffff;
        // The MTU and the number of READs only have to be valid.
        *end = ConnectionInfo {
            number,
            sequence,
            mtu: 5,
            lid: 0,
            reads_in: 1,
            gid: end.gid,
            endpoint: self.name,
        };
        self.pairs.insert(number, Pair::new(PairId { number, sequence }));
        number
    }

    pub fn connect(&mut self, number: u32, remote: &ConnectionInfo) -> Result<(), c_int> {
        let handle = self.handle()?;
        let pair = self.pairs.get_mut(&number).filter(|pair| pair.peer.is_none()).ok_or(-libc::EINVAL)?;
        let address = self.addresses.acquire(&remote.endpoint, || {
            // The provider reads the length of its own format, or up to a zero byte.
            let mut name = [0; 4 * ENDPOINT_BYTES];
            name[..ENDPOINT_BYTES].copy_from_slice(&remote.endpoint.bytes);
            let mut address = 0;
            // SAFETY: the endpoint is open, and the buffer is longer than any name.
            check(unsafe { shim::velo_insert(handle, name.as_ptr(), &mut address) }).map(|()| address)
        })?;
        pair.peer = Some((PairId { number: remote.number, sequence: remote.sequence }, address));
        Ok(())
    }

    /// Removes a pair that has no READs in flight.
    pub fn remove_pair(&mut self, number: u32) -> Result<(), c_int> {
        let address = self.pairs.remove(&number).and_then(|pair| self.addresses.release(pair.peer?.1));
        if let (Some(address), Ok(handle)) = (address, self.handle()) {
            // SAFETY: the endpoint is open.
            unsafe { shim::velo_remove(handle, address) };
        }
        // Messages to a dead peer may never complete, and must not use up the slots.
        let orphans =
            self.owners.iter().flatten().filter(|(owner, _)| !self.pairs.contains_key(owner)).count();
        if orphans > SLOTS / 2 { self.close() } else { Ok(()) }
    }

    /// Queues work, and returns the number of accepted requests.
    ///
    /// # Safety
    /// Each message is readable now. The buffer of each READ lives until it completes or the pair is removed.
    pub unsafe fn post_work(&mut self, number: u32, requests: &[WorkRequest]) -> usize {
        let Some(pair) = self.pairs.get_mut(&number) else { return 0 };
        let accept = |request: &&WorkRequest| match request.kind {
            WORK_READ => pair.push(**request, None),
            WORK_SEND => {
                // SAFETY: guaranteed by the caller.
                let message =
                    unsafe { std::slice::from_raw_parts(request.address.cast(), request.len as usize) };
                pair.push(**request, Some(message))
            }
            _ => false,
        };
        let count = requests.iter().take_while(accept).count();
        if !self.blocked.contains(&number) {
            self.submit(number);
        }
        count
    }

    /// # Safety
    /// Each buffer lives until it receives a message or the pair is removed.
    pub unsafe fn post_buffers(&mut self, number: u32, requests: &[ReceiveRequest]) -> usize {
        let Some(pair) = self.pairs.get_mut(&number) else { return 0 };
        pair.receives.extend(requests);
        self.deliver(number);
        requests.len()
    }

    /// Passes a pair's work to the provider, as far as it accepts it.
    fn submit(&mut self, number: u32) {
        let (Ok(handle), first_buffer) = (self.handle(), self.buffer(0)) else { return };
        let Some(pair) = self.pairs.get_mut(&number) else { return };
        while let (Some((serial, work)), Some((_, peer))) = (pair.unposted(), pair.peer) {
            let Some(&slot) = self.free_slots.last() else { return self.blocked.push_back(number) };
            let WorkRequest { address, len, lkey, remote, rkey, .. } = work.request;
            let buffer = first_buffer.wrapping_add(slot);
            // SAFETY: the endpoint is open, and the slot is free. The caller of `post_work` keeps the READ's buffer.
            let status = unsafe {
                match &work.datagram {
                    Some(datagram) => {
                        let len = datagram.encode(&mut *buffer);
                        shim::velo_send(handle, token(slot), buffer.cast(), len, self.buffer_key, peer)
                    }
                    None => {
                        shim::velo_read(handle, token(slot), address, len as usize, lkey, peer, remote, rkey)
                    }
                }
            };
            if status == -libc::EAGAIN {
                return self.blocked.push_back(number);
            }
            pair.mark_posted();
            if status < 0 {
                return pair.complete(serial, to_status(-status), &mut self.reports);
            }
            self.free_slots.pop();
            self.owners[slot] = Some((number, serial));
        }
    }

    fn post_receives(&mut self) -> Result<(), c_int> {
        while let Some(&slot) = self.unposted_receives.last() {
            let buffer = self.buffer(slot).cast();
            // SAFETY: the endpoint is open, and the buffer outlives it.
            match unsafe {
                shim::velo_receive(self.handle()?, token(slot), buffer, DATAGRAM_BYTES, self.buffer_key)
            } {
                status if status == -libc::EAGAIN => break,
                status => check(status)?,
            }
            self.unposted_receives.pop();
        }
        Ok(())
    }

    /// Lets the provider work, and turns one batch of its completions into reports.
    pub fn progress(&mut self) -> Result<(), c_int> {
        let mut completions = [Completion::default(); 32];
        // SAFETY: the endpoint is open.
        let count = unsafe { shim::velo_poll(self.handle()?, &mut completions) };
        check(count)?;
        if count > 0 {
            self.last_completion = Instant::now();
        }
        completions[..count as usize].iter().for_each(|completion| self.handle_completion(completion));
        for _ in 0..self.blocked.len() {
            if let Some(number) = self.blocked.pop_front() {
                self.submit(number);
            }
        }
        self.post_receives()
    }

    fn handle_completion(&mut self, &Completion { token, len, error }: &Completion) {
        // An error that belongs to no operation has no token.
        let Some(slot) = (token as usize).checked_sub(1).filter(|slot| *slot < SLOTS) else { return };
        if slot < RECEIVE_SLOTS {
            self.unposted_receives.push(slot);
            // SAFETY: the provider has returned the buffer.
            let bytes = unsafe { &*self.buffer(slot) };
            if let Some(datagram) =
                bytes.get(..len as usize).filter(|_| error == 0).and_then(Datagram::decode)
                && let Some(pair) = self.pairs.get_mut(&datagram.to.number)
            {
                pair.handle_datagram(datagram);
                self.deliver(datagram.to.number);
            }
        } else if let Some((number, serial)) = self.owners[slot].take() {
            self.free_slots.push(slot);
            if let Some(pair) = self.pairs.get_mut(&number) {
                pair.complete(serial, to_status(error), &mut self.reports);
            }
        }
    }

    fn deliver(&mut self, number: u32) {
        let Some(pair) = self.pairs.get_mut(&number) else { return };
        while let Some((datagram, receive)) = pair.next_delivery() {
            let len = receive.len.min(datagram.message().len() as u32);
            // SAFETY: the caller of `post_buffers` keeps the buffer, which has room for `len` bytes.
            unsafe { receive.address.cast::<u8>().copy_from(datagram.message().as_ptr(), len as usize) };
            self.reports.push_back(WorkCompletion {
                id: receive.id,
                number,
                len,
                ..WorkCompletion::default()
            });
        }
    }

    /// Fails if there are events that the provider's descriptor will not announce.
    pub fn try_wait(&self) -> Result<(), c_int> {
        let handle = self.handle()?;
        // SAFETY: the endpoint is open, and has a wait object.
        self.descriptor.map_or(Ok(()), |_| check(unsafe { shim::velo_try_wait(handle) }))
    }
}

impl Drop for Endpoint {
    fn drop(&mut self) {
        // SAFETY: `open` created both. The buffers are leaked if the provider may still use them.
        unsafe {
            if self.close().is_ok() && (self.region.is_null() || shim::velo_deregister(self.region) == 0) {
                drop(Box::from_raw(self.buffers.as_ptr()));
            }
        }
    }
}

fn token(slot: usize) -> u64 {
    slot as u64 + 1
}

fn to_status(error: c_int) -> u32 {
    match error {
        0 => 0,
        libc::EACCES | libc::EKEYREJECTED => STATUS_DENIED,
        _ => STATUS_UNREACHABLE,
    }
}
