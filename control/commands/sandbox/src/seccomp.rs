//! The seccomp filters. They deny the kernel interfaces that namespaces do not confine, or that expose much
//! kernel code which ordinary programs do not need. System calls of another architecture kill the process.

use std::collections::BTreeMap;

use anyhow::Result;
use seccompiler::{
    BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition, SeccompFilter, SeccompRule,
};

/// These fail with `EPERM`.
const DENIED: &[i64] = &[
    libc::SYS_acct,
    libc::SYS_add_key,
    libc::SYS_bpf,
    libc::SYS_chroot,
    libc::SYS_delete_module,
    libc::SYS_finit_module,
    libc::SYS_fsconfig,
    libc::SYS_fsmount,
    libc::SYS_fsopen,
    libc::SYS_fspick,
    libc::SYS_init_module,
    libc::SYS_kexec_load,
    libc::SYS_keyctl,
    libc::SYS_mount,
    libc::SYS_mount_setattr,
    libc::SYS_move_mount,
    libc::SYS_open_by_handle_at,
    libc::SYS_open_tree,
    libc::SYS_perf_event_open,
    libc::SYS_pivot_root,
    libc::SYS_ptrace,
    libc::SYS_quotactl,
    libc::SYS_reboot,
    libc::SYS_request_key,
    libc::SYS_setns,
    libc::SYS_swapoff,
    libc::SYS_swapon,
    libc::SYS_syslog,
    libc::SYS_umount2,
    libc::SYS_unshare,
    libc::SYS_userfaultfd,
];
/// These fail with `ENOSYS`, so that libraries fall back to calls whose arguments a filter can inspect.
const HIDDEN: &[i64] =
    &[libc::SYS_clone3, libc::SYS_io_uring_setup, libc::SYS_io_uring_enter, libc::SYS_io_uring_register];
/// The x32 ABI has the architecture id of x86-64. Its calls have this bit, and some have their own numbers.
const X32_BIT: i64 = 0x4000_0000;
const X32_ONLY: std::ops::RangeInclusive<i64> = 512..=547;

type Rules = BTreeMap<i64, Vec<SeccompRule>>;

/// Returns the programs in the format of bubblewrap's `--add-seccomp-fd`.
pub fn filters() -> Result<[Vec<u8>; 2]> {
    let always = |calls: &[i64]| calls.iter().map(|call| (*call, Vec::new())).collect::<Rules>();
    let rule = |argument, operator, value| {
        SeccompRule::new(vec![SeccompCondition::new(argument, SeccompCmpArgLen::Dword, operator, value)?])
    };
    let mut denied = always(DENIED);
    let mut hidden = always(HIDDEN);
    let new_user = libc::CLONE_NEWUSER as u64;
    denied.insert(libc::SYS_clone, vec![rule(0, SeccompCmpOp::MaskedEq(new_user), new_user)?]);
    // These requests insert input into a terminal.
    let requests = [libc::TIOCSTI, libc::TIOCLINUX].map(|request| rule(1, SeccompCmpOp::Eq, request as _));
    denied.insert(libc::SYS_ioctl, requests.into_iter().collect::<Result<_, _>>()?);
    let families = [libc::AF_VSOCK, libc::AF_ALG].map(|family| rule(0, SeccompCmpOp::Eq, family as u64));
    denied.insert(libc::SYS_socket, families.into_iter().collect::<Result<_, _>>()?);
    if cfg!(target_arch = "x86_64") {
        let calls = denied.keys().chain(HIDDEN).copied().chain(X32_ONLY);
        hidden.extend(calls.map(|call| (call | X32_BIT, Vec::new())));
    }
    Ok([compile(denied, libc::EPERM)?, compile(hidden, libc::ENOSYS)?])
}

fn compile(rules: Rules, errno: i32) -> Result<Vec<u8>> {
    let architecture = std::env::consts::ARCH.try_into()?;
    let filter =
        SeccompFilter::new(rules, SeccompAction::Allow, SeccompAction::Errno(errno as u32), architecture)?;
    let mut bytes = Vec::new();
    for instruction in BpfProgram::try_from(filter)? {
        bytes.extend(instruction.code.to_ne_bytes());
        bytes.extend([instruction.jt, instruction.jf]);
        bytes.extend(instruction.k.to_ne_bytes());
    }
    Ok(bytes)
}
