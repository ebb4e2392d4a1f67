//! Checks the network devices configured for DPDK and AF_XDP, and the kernel features that velod uses.

use std::net::IpAddr;

use velo_config::Fabric;
use velo_context::node::Node;
use velo_context::output;
use velod::host::{Device, DpdkError, HostInterface, Sharing, XdpSupport, reports_lost_writes, xdp_outlook};

use super::{Finding, Verdict};

pub(super) fn check(node: &Node) -> Vec<Finding> {
    let mut findings = Vec::new();
    for fabric in node.config.fabrics_with_device() {
        match fabric {
            Fabric::Dpdk => findings.push(check_dpdk(&node.config.fabric.dpdk)),
            Fabric::Xdp => findings.extend(check_xdp(&node.config.fabric.xdp.interface)),
            Fabric::Rdma | Fabric::Udp | Fabric::Tcp => {}
        }
    }
    findings.extend(check_writeback_error_reporting(reports_lost_writes(node.data_dir())));
    findings
}

/// Reports how DPDK and the host will share the device's traffic.
fn check_dpdk(settings: &velo_config::Dpdk) -> Finding {
    const SUBJECT: &str = "dpdk";
    let device: Device = match settings.device.parse() {
        Ok(device) => device,
        Err(error) => {
            return Finding::new(Verdict::Error, SUBJECT, format!("{error}"), "correct `fabric.dpdk.device`");
        }
    };
    match Sharing::of(&device) {
        Ok(Sharing::Shared(interface)) => check_shared_device(settings, &interface),
        Ok(Sharing::Exclusive { .. }) => {
            Finding::good(SUBJECT, format!("DPDK receives all traffic of {device}"))
        }
        Err(error) if error.is_busy() => Finding::good(SUBJECT, format!("{device} is in use")),
        Err(DpdkError::Prerequisite { device, path, reason, advice }) => {
            Finding::new(Verdict::Error, SUBJECT, format!("{device}: {}: {reason}", path.display()), advice)
        }
        Err(error) => {
            Finding::new(Verdict::Error, SUBJECT, error.to_string(), "see `ip link` and `lspci -D`")
        }
    }
}

/// Checks a device shared with the host. DPDK must use one of the host's addresses, because the host responds
/// only for those.
fn check_shared_device(settings: &velo_config::Dpdk, interface: &HostInterface) -> Finding {
    let HostInterface { name, addresses, uses, .. } = interface;
    let port = settings.port;
    let address = settings.address.map(|subnet| subnet.address);
    if address.is_some_and(|address| addresses.contains(&address)) {
        let message =
            format!("DPDK receives UDP port {port} of {name}; all other traffic stays with the host");
        return Finding::good("dpdk", message);
    }
    let list = addresses.iter().map(IpAddr::to_string).collect::<Vec<_>>().join(", ");
    let (message, remedy) = if addresses.is_empty() {
        // For example, the addresses belong to a VLAN on top of the interface, whose frames are tagged.
        let message =
            format!("the host uses {name} ({}), which has no address that DPDK could use", uses.join(", "));
        (message, "give it an address, or use the fabric `udp`")
    } else {
        let message =
            format!("the host uses {name}, and `fabric.dpdk.address` is not one of its addresses ({list})");
        (message, "set it to one of them")
    };
    let remedy = format!(
        "{remedy}; or write `exclusive:` before the device's name, and the host loses this interface"
    );
    Finding::new(Verdict::Error, "dpdk", message, remedy)
}

fn check_xdp(interface: &str) -> Vec<Finding> {
    match xdp_outlook(interface) {
        Ok(support) => evaluate_xdp(interface, &support),
        Err(error) => {
            let remedy = "set `fabric.xdp.interface` to one that `ip link` shows";
            vec![Finding::new(Verdict::Error, "xdp", error.to_string(), remedy)]
        }
    }
}

fn evaluate_xdp(interface: &str, support: &XdpSupport) -> Vec<Finding> {
    const SUBJECT: &str = "xdp";
    let XdpSupport {
        release,
        kernel_too_old: too_old,
        frame_limit_bytes: shortened_to,
        is_aggregate,
        queues,
        pinned_bytes,
    } = support;
    if *too_old {
        let message = format!("this kernel ({release}) is too old for AF_XDP here");
        return vec![Finding::new(
            Verdict::Error,
            SUBJECT,
            message,
            "upgrade to Linux 5.9 or later, or use `udp`",
        )];
    }
    let mut findings = Vec::new();
    if *is_aggregate {
        let message = format!("{interface} receives through other interfaces: the kernel copies each frame");
        let remedy = "leave `fabric.xdp.interface` empty: `udp` is as fast there";
        findings.push(Finding::new(Verdict::Hint, SUBJECT, message, remedy));
    }
    if let Some(bytes) = shortened_to {
        let message =
            format!("this kernel ({release}) receives frames of at most {bytes} bytes on {interface}");
        findings.push(Finding::new(
            Verdict::Hint,
            SUBJECT,
            message,
            "Linux 6.6 or later supports longer frames",
        ));
    }
    if findings.is_empty() {
        let memory = output::bytes(*pinned_bytes);
        let queues = output::count(*queues as u64, "queue");
        findings.push(Finding::good(SUBJECT, format!("{interface} has {queues}; its buffers pin {memory}")));
    }
    findings
}

fn check_writeback_error_reporting(reported: bool) -> Option<Finding> {
    let message = "this kernel or file system does not report lost writes of many files at once: each file is flushed separately";
    let remedy =
        "Linux 5.8 or later, and a data directory that is not on overlayfs, store many small files faster";
    (!reported).then(|| Finding::new(Verdict::Hint, "flushing", message, remedy))
}

#[cfg(test)]
mod tests {
    use velo_config::{Dpdk, Subnet};

    use super::*;

    #[test]
    fn an_address_that_the_host_does_not_have_is_an_error() {
        let interface = HostInterface {
            name: "ens1".into(),
            index: 2,
            mac: Default::default(),
            addresses: vec!["192.0.2.7".parse().expect("an address")],
            card: Default::default(),
            uses: vec!["192.0.2.7 on ens1".into()],
        };
        let settings = |address: &str| {
            let address = address.parse().expect("an address");
            Dpdk { address: Some(Subnet { address, prefix_bits: 24 }), ..Dpdk::default() }
        };
        assert_eq!(check_shared_device(&settings("192.0.2.7"), &interface).verdict, Verdict::Good);
        let finding = check_shared_device(&settings("192.0.2.8"), &interface);
        assert_eq!(finding.verdict, Verdict::Error);
        assert!(finding.message.contains("192.0.2.7"), "{}", finding.message);
        let uses = vec!["192.0.2.7 on ens1.5".into()];
        let vlan_parent = HostInterface { addresses: Vec::new(), uses, ..interface };
        let finding = check_shared_device(&settings("192.0.2.7"), &vlan_parent);
        assert_eq!(finding.verdict, Verdict::Error);
        assert!(finding.message.contains("192.0.2.7 on ens1.5"), "{}", finding.message);
    }

    #[test]
    fn af_xdp_limitations_are_reported() {
        let support = XdpSupport {
            release: "6.1.0".into(),
            kernel_too_old: false,
            frame_limit_bytes: None,
            is_aggregate: false,
            queues: 4,
            pinned_bytes: 34 << 20,
        };
        let verdicts = |support| {
            evaluate_xdp("eth0", &support).iter().map(|finding| finding.verdict).collect::<Vec<_>>()
        };
        assert_eq!(verdicts(support.clone()), [Verdict::Good]);
        assert_eq!(verdicts(XdpSupport { kernel_too_old: true, ..support.clone() }), [Verdict::Error]);
        let bond = XdpSupport { is_aggregate: true, frame_limit_bytes: Some(3_520), ..support };
        assert_eq!(verdicts(bond), [Verdict::Hint, Verdict::Hint]);
        assert!(
            check_writeback_error_reporting(true).is_none()
                && check_writeback_error_reporting(false).is_some()
        );
    }
}
