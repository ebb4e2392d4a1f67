//! Tests that DPDK refuses an interface that the host uses, directly or through stacked interfaces.

use velo_fabric::packet::port::dpdk::Sharing;
use velo_simulation::namespaces::{DEVICE, End, link_or_skip};
use velo_skip::skip;

/// Returns the error for `device` in the namespace of `end`, or `None` if DPDK may take it.
fn refusal(end: &End, device: &str) -> Option<String> {
    let device = device.parse().unwrap();
    match end.run(|| Sharing::of(&device)) {
        Ok(sharing) => {
            assert_eq!(sharing, Sharing::Exclusive { port: None });
            None
        }
        Err(error) => Some(error.to_string()),
    }
}

/// Asserts that both spellings of the device are refused for `reason`, unless they have the prefix
/// `exclusive:`.
fn is_refused(end: &End, reason: &str) {
    for device in [format!("af_xdp:{DEVICE}"), format!("net_af_xdp0,iface={DEVICE}")] {
        let text = refusal(end, &device).unwrap_or_else(|| panic!("{device} is not refused: {reason}"));
        assert!(text.contains(reason) && text.contains("`exclusive:`"), "{text}");
        assert_eq!(refusal(end, &format!("exclusive:{device}")), None);
    }
}

fn ip(end: &End, words: &str) -> std::io::Result<()> {
    end.ip(&words.split(' ').collect::<Vec<_>>())
}

#[test]
fn an_interface_below_those_that_the_host_uses_is_refused() {
    let Some(link) = link_or_skip(1500, "interfaces that the host uses") else { return };
    let end = &link.a;
    is_refused(end, &format!("{} on {DEVICE}", end.v4));
    ip(end, &format!("addr flush dev {DEVICE}")).unwrap();
    let is_free = || refusal(end, &format!("af_xdp:{DEVICE}")).is_none();
    assert!(is_free());
    let kinds = [
        ("macvlan", format!("link add link {DEVICE} name above type macvlan mode bridge")),
        ("VLAN", format!("link add link {DEVICE} name above type vlan id 7")),
    ];
    for (kind, add) in kinds {
        if let Err(error) = ip(end, &add) {
            skip(&format!("{kind} above an interface that DPDK is to take: {error}"));
            continue;
        }
        assert!(is_free(), "{kind}: nobody uses it");
        ip(end, "link set above up").unwrap();
        ip(end, "addr add 10.78.0.1/24 dev above").unwrap();
        is_refused(end, "10.78.0.1 on above");
        // A default route without an address.
        ip(end, "addr flush dev above").unwrap();
        ip(end, "route add default dev above").unwrap();
        is_refused(end, "the default route by above");
        ip(end, "route del default").unwrap();
        // Hosts behind the bridge would lose their network too.
        ip(end, "link add bridge0 type bridge").unwrap();
        ip(end, "link set above master bridge0").unwrap();
        is_refused(end, "membership of above in bridge0");
        ip(end, "addr add 10.78.0.2/24 dev bridge0").unwrap();
        is_refused(end, "10.78.0.2 on bridge0");
        ip(end, "link del bridge0").unwrap();
        ip(end, "link del above").unwrap();
        assert!(is_free());
    }
}

#[test]
fn a_member_of_an_interface_that_is_down_is_refused() {
    let Some(link) = link_or_skip(1500, "members of an interface that is down") else { return };
    let end = &link.a;
    ip(end, &format!("addr flush dev {DEVICE}")).unwrap();
    ip(end, "link add switch0 type bridge").unwrap();
    ip(end, &format!("link set {DEVICE} master switch0")).unwrap();
    is_refused(end, &format!("membership of {DEVICE} in switch0"));
}

#[test]
fn an_interface_of_a_virtual_machine_is_refused() {
    let Some(link) = link_or_skip(1500, "interfaces of virtual machines") else { return };
    let end = &link.a;
    ip(end, &format!("addr flush dev {DEVICE}")).unwrap();
    if let Err(error) = ip(end, &format!("link add link {DEVICE} name machine0 type macvtap")) {
        return skip(&format!("a macvtap above an interface that DPDK is to take: {error}"));
    }
    is_refused(end, "a virtual machine by machine0");
}

#[test]
fn names_that_no_interface_has() {
    let Some(link) = link_or_skip(1500, "interfaces that are not there") else { return };
    for device in ["net_af_xdp0,iface=velo-none", "net_other0,iface=/run/a/socket/of/its/own"] {
        assert_eq!(refusal(&link.a, device), None);
    }
    let text = refusal(&link.a, "af_xdp:velo-none").unwrap();
    assert!(text.contains("`ip link`"), "{text}");
}
