//! A mock guest that hands over its memory like Firecracker with the memory backend `Uffd`.
#![allow(unsafe_code)]

use std::io::{self, IoSlice};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd as _, AsRawFd as _, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::Path;

use rustix::mm::{
    Advice, MapFlags, ProtFlags, UserfaultfdFlags, madvise, mmap_anonymous, munmap, userfaultfd,
};
use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, sendmsg};

const PAGE: usize = 4096;

/// `struct uffdio_api`.
#[repr(C)]
struct Api {
    version: u64,
    features: u64,
    calls: u64,
}

/// `struct uffdio_register`.
#[repr(C)]
struct Register {
    start: u64,
    len: u64,
    mode: u64,
    calls: u64,
}

const VERSION: u64 = 0xAA;
/// `UFFD_FEATURE_EVENT_REMOVE`.
const FEATURE_EVENT_REMOVE: u64 = 1 << 3;
/// `UFFDIO_REGISTER_MODE_MISSING`.
const MISSING: u64 = 1;

mod calls {
    use super::{Api, Register};

    nix::ioctl_readwrite!(uffdio_api, 0xAA, 0x3F, Api);
    nix::ioctl_readwrite!(uffdio_register, 0xAA, 0x00, Register);
}

/// Memory that another process fills through a userfaultfd.
pub struct Guest {
    start: *mut u8,
    len: usize,
    userfault: OwnedFd,
}

impl Guest {
    /// Maps `len` bytes. Returns `None` if this user cannot create a userfaultfd.
    pub fn new(len: usize) -> Option<Self> {
        // SAFETY: The descriptor can change only registered memory, which is the mapping below.
        let userfault = match unsafe { userfaultfd(UserfaultfdFlags::CLOEXEC | UserfaultfdFlags::NONBLOCK) } {
            Err(rustix::io::Errno::PERM | rustix::io::Errno::NOSYS) => return None,
            made => made.expect("a userfaultfd"),
        };
        let mut api = Api { version: VERSION, features: FEATURE_EVENT_REMOVE, calls: 0 };
        // SAFETY: The kernel reads and writes `api` only.
        unsafe { calls::uffdio_api(userfault.as_raw_fd(), &raw mut api) }
            .expect("the kernel knows the protocol");
        // SAFETY: The kernel chooses an unused address.
        let start = unsafe {
            mmap_anonymous(std::ptr::null_mut(), len, ProtFlags::READ | ProtFlags::WRITE, MapFlags::PRIVATE)
        };
        let start = start.expect("memory").cast::<u8>();
        let mut register = Register { start: start as u64, len: len as u64, mode: MISSING, calls: 0 };
        // SAFETY: The kernel reads and writes `register` only. The mapping has not been accessed yet.
        unsafe { calls::uffdio_register(userfault.as_raw_fd(), &raw mut register) }
            .expect("it can be registered");
        Some(Self { start, len, userfault })
    }

    /// Sends the userfaultfd to the server, and describes the memory as two consecutive regions.
    pub fn connect(&self, socket: &Path) -> io::Result<UnixStream> {
        let first = self.len / 4;
        let start = self.start as usize;
        let region = |address: usize, size: usize, offset: usize| {
            format!(
                r#"{{"base_host_virt_addr":{address},"size":{size},"offset":{offset},"page_size":{PAGE},"page_size_kib":{PAGE}}}"#
            )
        };
        let rest = region(start + first, self.len - first, first);
        let regions = format!("[{},{rest}]", region(start, first, 0));
        let stream = UnixStream::connect(socket)?;
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut ancillary = SendAncillaryBuffer::new(&mut space);
        let descriptors = [self.userfault.as_fd()];
        assert!(ancillary.push(SendAncillaryMessage::ScmRights(&descriptors)));
        sendmsg(&stream, &[IoSlice::new(regions.as_bytes())], &mut ancillary, SendFlags::empty())?;
        Ok(stream)
    }

    /// Reads a range. Blocks until its pages are filled.
    pub fn read(&self, from: usize, bytes: usize) -> Vec<u8> {
        assert!(from + bytes <= self.len);
        // SAFETY: The range is inside the mapping. Only the kernel writes to a page, and does so before the
        // read.
        unsafe { std::slice::from_raw_parts(self.start.add(from), bytes) }.to_vec()
    }

    /// Discards whole pages, as the balloon device does.
    pub fn discard(&self, from: usize, bytes: usize) {
        assert!(from + bytes <= self.len);
        // SAFETY: The range is inside the mapping, and no reference into it exists.
        unsafe { madvise(self.start.add(from).cast(), bytes, Advice::LinuxDontNeed) }
            .expect("it takes it back");
    }
}

impl Drop for Guest {
    fn drop(&mut self) {
        // SAFETY: This value owns the mapping, and no reference into it exists.
        let _ = unsafe { munmap(self.start.cast(), self.len) };
    }
}
