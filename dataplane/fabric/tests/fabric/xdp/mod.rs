//! AF_XDP over virtual Ethernet between two network namespaces: frames go through, the kernel keeps its
//! network, and a worker that is killed leaves nothing behind.

mod transfer;

use std::collections::HashMap;
use std::io::{BufRead, BufReader, Read as _, Write as _};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use rustix::net::{AddressFamily, SocketType};
use velo_fabric::packet::limits::DATAGRAM_MAX_BYTES;
use velo_fabric::packet::port::ether::{Ether, EtherOptions, FramePort, Resolution};
use velo_fabric::packet::port::xdp::{Xdp, XdpError, XdpOptions, predict_support};
use velo_fabric::packet::port::{Ecn, Port, TxDatagram};
use velo_simulation::namespaces::{DEVICE, End, link_or_skip};
use velo_skip::skip;

const PORT: u16 = 4800;
const TIMEOUT: Duration = Duration::from_secs(20);

/// The environment variable with the arguments of the child process.
const CHILD: &str = "VELO_TEST_XDP_CHILD";

fn address(end: &End, ipv6: bool) -> SocketAddr {
    let ip: IpAddr = if ipv6 { end.v6.into() } else { end.v4.into() };
    SocketAddr::new(ip, PORT)
}

fn open(end: &End, local: SocketAddr) -> Result<Ether<Xdp>, XdpError> {
    end.run(|| {
        let frames = Xdp::open(&XdpOptions::new(DEVICE, local))?;
        let interface = frames.caps().interface.expect("it shares the kernel's");
        let neighbourhood = Resolution::Kernel { interface };
        let options = EtherOptions { local, vlan: None, resolution: neighbourhood, ipv4_checksum: true };
        Ok(Ether::new(frames, options).expect("its addresses are good"))
    })
}

/// Whether the kernel supports AF_XDP. If so, an "unsupported" error is a bug.
fn kernel_has_af_xdp(end: &End) -> bool {
    let made = end.run(|| rustix::net::socket(AddressFamily::XDP, SocketType::RAW, None).map(drop));
    made != Err(rustix::io::Errno::AFNOSUPPORT)
        && !end.run(|| predict_support(DEVICE).unwrap()).kernel_too_old
}

/// The port, or nothing where this machine has no AF_XDP.
fn open_or_skip(end: &End, local: SocketAddr, subject: &str) -> Option<Ether<Xdp>> {
    match open(end, local) {
        Ok(port) => Some(port),
        Err(error @ XdpError::Unsupported { .. }) if kernel_has_af_xdp(end) => {
            panic!("{subject}: this kernel has AF_XDP, but {error}")
        }
        Err(error @ (XdpError::Unsupported { .. } | XdpError::Privilege { .. })) => {
            skip(&format!("{subject}: {error}"));
            None
        }
        Err(error) => panic!("{error}"),
    }
}

fn send(port: &mut impl Port, to: SocketAddr, datagrams: &mut dyn Iterator<Item = Vec<u8>>) -> usize {
    let sent = port.tx_burst(&mut |space| {
        let datagram = datagrams.next()?;
        space[..datagram.len()].copy_from_slice(&datagram);
        Some(TxDatagram { to, len: datagram.len(), ecn: Ecn::Capable, probe: false })
    });
    sent.unwrap()
}

fn receive(port: &mut impl Port, callback: &mut dyn FnMut(SocketAddr, &[u8], Ecn)) -> usize {
    port.rx_burst(&mut |arrival| callback(arrival.from, arrival.datagram, arrival.ecn)).unwrap()
}

/// Sends until a datagram arrives. The first ones are dropped during address resolution.
fn wait_until_connected(a: &mut impl Port, b: &mut impl Port) {
    let started = Instant::now();
    let mut received = false;
    while !received {
        assert!(started.elapsed() < TIMEOUT, "nothing arrived: {:?} {:?}", a.counters(), b.counters());
        send(a, b.local(), &mut std::iter::once(b"hello".to_vec()));
        std::thread::sleep(Duration::from_millis(1));
        receive(b, &mut |_, _, _| received = true);
    }
    while receive(b, &mut |_, _, _| {}) > 0 {}
}

/// Asserts that a datagram of each length arrives intact.
fn every_length_arrives(a: &mut impl Port, b: &mut impl Port, lengths: Vec<usize>) {
    let noise = crate::support::noise(5, 2 * DATAGRAM_MAX_BYTES);
    let datagram = |len: usize| noise[len / 2..][..len].to_vec();
    let mut missing: HashMap<usize, ()> = lengths.iter().map(|len| (*len, ())).collect();
    let started = Instant::now();
    while !missing.is_empty() {
        assert!(
            started.elapsed() < TIMEOUT,
            "{} did not arrive: {:?} {:?}",
            missing.len(),
            a.counters(),
            b.counters()
        );
        let now: Vec<_> = missing.keys().copied().collect();
        let mut datagrams = now.into_iter().map(datagram);
        while send(a, b.local(), &mut datagrams) > 0 {
            receive(b, &mut |from, bytes, ecn| {
                assert_eq!((from, ecn), (a.local(), Ecn::Capable));
                assert!(bytes == datagram(bytes.len()), "{} bytes differ", bytes.len());
                missing.remove(&bytes.len());
            });
        }
        receive(b, &mut |_, bytes, _| {
            missing.remove(&bytes.len());
        });
    }
}

#[test]
fn frames_of_every_length_and_family_go_through() {
    for (mtu, ipv6) in [(1500, false), (1500, true), (3506, false), (9000, true), (65_535, false)] {
        let Some(link) = link_or_skip(mtu, "xdp") else { return };
        let to_a = address(&link.a, ipv6);
        let to_b = address(&link.b, ipv6);
        let Some(mut a) = open_or_skip(&link.a, to_a, "xdp") else { return };
        let mut b = open(&link.b, to_b).unwrap();
        let longest = a.caps().datagram_max_bytes;
        let headers = if ipv6 { 48 } else { 28 };
        // The expected frame size depends on the kernel version.
        let outlook = link.a.run(|| predict_support(DEVICE).unwrap());
        let frame = outlook.frame_limit_bytes.unwrap_or(65_536).min(mtu as usize + 14);
        assert_eq!(longest, (frame - 14 - headers).min(DATAGRAM_MAX_BYTES));
        let mode = a.frames().mode();
        assert_eq!(
            (mode.multi_buffer, mode.frame_limit_bytes),
            (frame > 3520, outlook.frame_limit_bytes),
            "{mode}"
        );
        wait_until_connected(&mut a, &mut b);
        wait_until_connected(&mut b, &mut a);
        let step = (longest / 300) | 1;
        let lengths: Vec<_> = (1..longest).step_by(step).chain(longest.saturating_sub(9)..=longest).collect();
        every_length_arrives(&mut a, &mut b, lengths.clone());
        every_length_arrives(&mut b, &mut a, lengths);
    }
}

#[test]
fn xdp_interoperates_with_a_kernel_socket() {
    for ipv6 in [false, true] {
        let Some(link) = link_or_skip(1500, "xdp beside a kernel socket") else { return };
        let to_a = address(&link.a, ipv6);
        let to_b = address(&link.b, ipv6);
        let Some(mut a) = open_or_skip(&link.a, to_a, "xdp beside a kernel socket") else { return };
        let socket = link.b.run(|| UdpSocket::bind(to_b).unwrap());
        socket.set_read_timeout(Some(Duration::from_millis(5))).unwrap();
        let mut bytes = [0; 2000];
        let started = Instant::now();
        for len in [1, 2, 3, 1000, 1401, a.caps().datagram_max_bytes] {
            loop {
                assert!(
                    started.elapsed() < TIMEOUT,
                    "{len} bytes did not reach the kernel: {:?}",
                    a.counters()
                );
                send(&mut a, to_b, &mut std::iter::once(vec![len as u8; len]));
                match socket.recv_from(&mut bytes) {
                    Ok((got, from)) if got == len => {
                        assert_eq!(from, to_a);
                        assert!(bytes[..len].iter().all(|byte| *byte == len as u8));
                        break;
                    }
                    _ => {}
                }
            }
            let mut received = None;
            while received.is_none() {
                assert!(started.elapsed() < TIMEOUT, "{len} bytes did not come: {:?}", a.counters());
                socket.send_to(&vec![len as u8 ^ 0xff; len], to_a).unwrap();
                receive(&mut a, &mut |from, bytes, _| received = Some((from, bytes.to_vec())));
            }
            let (from, got) = received.unwrap();
            assert_eq!((from, got), (to_b, vec![len as u8 ^ 0xff; len]));
            while receive(&mut a, &mut |_, _, _| {}) > 0 {}
            while socket.recv_from(&mut bytes).is_ok() {}
        }
    }
}

/// A stream over TCP through the link, both ways.
fn tcp_passes(link: &velo_simulation::namespaces::Link) {
    let listener = link.b.run(|| TcpListener::bind((link.b.v4, 0)).unwrap());
    let to = listener.local_addr().unwrap();
    std::thread::scope(|scope| {
        let server = scope.spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            let mut bytes = vec![0; 1 << 20];
            stream.read_exact(&mut bytes).unwrap();
            stream.write_all(&bytes).unwrap();
        });
        let mut stream = link.a.run(|| TcpStream::connect_timeout(&to, TIMEOUT).unwrap());
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        let sent: Vec<_> = (0..1 << 20).map(|i| (i & 0xff) as u8 ^ (i >> 8) as u8).collect();
        stream.write_all(&sent).unwrap();
        let mut got = vec![0; sent.len()];
        stream.read_exact(&mut got).unwrap();
        assert!(got == sent);
        server.join().unwrap();
    });
}

#[test]
fn the_kernel_keeps_its_network() {
    let Some(link) = link_or_skip(1500, "the kernel's network beside xdp") else { return };
    let to_a = address(&link.a, false);
    let to_b = address(&link.b, false);
    let addresses = link.a.run(|| Xdp::addresses(DEVICE).unwrap());
    assert_eq!(addresses, [IpAddr::from(link.a.v4), IpAddr::from(link.a.v6)]);
    let Some(mut a) = open_or_skip(&link.a, to_a, "the kernel's network beside xdp") else { return };
    let mut b = open(&link.b, to_b).unwrap();
    wait_until_connected(&mut a, &mut b);
    tcp_passes(&link);
    // Another port, and another family, of the same interface.
    for (from, to) in [
        (SocketAddr::new(link.b.v4.into(), 0), SocketAddr::new(link.a.v4.into(), PORT + 1)),
        (SocketAddr::new(link.b.v6.into(), 0), SocketAddr::new(link.a.v6.into(), PORT)),
    ] {
        let receiver = link.a.run(|| UdpSocket::bind(to).unwrap());
        let sender = link.b.run(|| UdpSocket::bind(from).unwrap());
        receiver.set_read_timeout(Some(TIMEOUT)).unwrap();
        sender.send_to(b"the kernel's", to).unwrap();
        let mut bytes = [0; 100];
        assert_eq!(receiver.recv(&mut bytes).unwrap(), 12);
    }
    wait_until_connected(&mut b, &mut a);
}

#[test]
fn frames_stay_intact_and_ordered_under_a_flood() {
    const FRAMES: u64 = 100_000;
    let subject = "a flood over xdp";
    let Some(link) = link_or_skip(1500, subject) else { return };
    let Some(mut a) = open_or_skip(&link.a, address(&link.a, false), subject) else { return };
    let mut b = open(&link.b, address(&link.b, false)).unwrap();
    wait_until_connected(&mut a, &mut b);
    let to = b.local();
    let stop = std::sync::atomic::AtomicBool::new(false);
    let mut received = 0u64;
    let mut newest = 0u64;
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let mut next = 0u64;
            let started = Instant::now();
            while next < FRAMES && started.elapsed() < TIMEOUT {
                let numbers = std::iter::from_fn(|| {
                    next += 1;
                    Some([next.to_le_bytes(); 100].concat())
                });
                send(&mut a, to, &mut numbers.take(64));
            }
            stop.store(true, std::sync::atomic::Ordering::Release);
        });
        let mut idle = 0;
        while idle < 100 {
            let got = receive(&mut b, &mut |_, bytes, _| {
                let number = u64::from_le_bytes(bytes[..8].try_into().unwrap());
                assert!(bytes.chunks(8).all(|word| word == number.to_le_bytes()), "frame {number} is torn");
                assert!(number > newest, "frame {number} comes after {newest}");
                (received, newest) = (received + 1, number);
            });
            let over = stop.load(std::sync::atomic::Ordering::Acquire);
            idle = if over && got == 0 { idle + 1 } else { 0 };
        }
    });
    assert!(received > 1000, "only {received} of {FRAMES} arrived");
    // All chunks are back in the fill ring.
    wait_until_connected(&mut b, &mut a);
    wait_until_connected(&mut a, &mut b);
}

#[test]
fn frames_arrive_on_all_queues() {
    const QUEUES: u32 = 4;
    let subject = "xdp with several queues";
    let link = match velo_simulation::namespaces::Link::with_queues(1500, QUEUES) {
        Ok(link) => link,
        Err(error) => return skip(&format!("{subject}: network namespaces cannot be made here: {error}")),
    };
    let to_a = address(&link.a, false);
    let Some(mut a) = open_or_skip(&link.a, to_a, subject) else { return };
    assert_eq!(a.frames().mode().queues, QUEUES);
    // The kernel spreads these over its queues, and the device keeps them there.
    let sockets: Vec<_> = (0..64).map(|_| link.b.run(|| UdpSocket::bind((link.b.v4, 0)).unwrap())).collect();
    let mut received = std::collections::HashSet::new();
    let started = Instant::now();
    while received.len() < sockets.len() {
        assert!(
            started.elapsed() < TIMEOUT,
            "{} of {} arrived: {:?}",
            received.len(),
            sockets.len(),
            a.counters()
        );
        for socket in &sockets {
            socket.send_to(b"by some queue", to_a).unwrap();
        }
        while receive(&mut a, &mut |from, _, _| {
            received.insert(from);
        }) > 0
        {}
    }
}

#[test]
fn a_bond_receives() {
    let subject = "xdp on a bond";
    let link = match velo_simulation::namespaces::Link::bonded() {
        Ok(link) => link,
        Err(error) => return skip(&format!("{subject}: {error}")),
    };
    assert!(link.a.run(|| predict_support(DEVICE).unwrap()).is_aggregate);
    let Some(mut a) = open_or_skip(&link.a, address(&link.a, false), subject) else { return };
    let mode = a.frames().mode();
    assert!(mode.generic && mode.queues > 1, "{mode}");
    let mut b = open(&link.b, address(&link.b, false)).unwrap();
    wait_until_connected(&mut a, &mut b);
    wait_until_connected(&mut b, &mut a);
    let longest = a.caps().datagram_max_bytes;
    every_length_arrives(&mut b, &mut a, (1..=longest).step_by(97).chain([longest]).collect());
    tcp_passes(&link);
}

#[test]
fn open_errors_name_their_cause() {
    let Some(link) = link_or_skip(1500, "a second XDP program") else { return };
    let local = address(&link.a, false);
    let Some(first) = open_or_skip(&link.a, local, "a second XDP program") else { return };
    match open(&link.a, local).map(|_| ()) {
        Err(error @ XdpError::Occupied { .. }) => {
            let text = error.to_string();
            assert!(text.contains("`velo0`") && text.contains("velo_steer"), "{text}");
        }
        other => panic!("{other:?}"),
    }
    drop(first);
    open(&link.a, local).unwrap();
    let nowhere = link.a.run(|| Xdp::open(&XdpOptions::new("velo-none", local)).map(|_| ()));
    assert!(matches!(nowhere, Err(XdpError::Interface { .. })), "{nowhere:?}");
    let lo = link
        .a
        .run(|| Xdp::open(&XdpOptions { receive_chunks: 100, ..XdpOptions::new("lo", local) }).map(|_| ()));
    assert!(matches!(lo, Err(XdpError::Size { .. })), "{lo:?}");
    link.a.ip(&["link", "set", DEVICE, "down"]).unwrap();
    assert!(matches!(open(&link.a, local), Err(XdpError::Down { .. })));
}

/// The child process that other tests start. It does nothing on its own.
#[test]
fn child() {
    let Ok(orders) = std::env::var(CHILD) else { return };
    let (local, to) = orders.split_once(' ').unwrap();
    let local: SocketAddr = local.parse().unwrap();
    let to: SocketAddr = to.parse().unwrap();
    let frames = match Xdp::open(&XdpOptions::new(DEVICE, local)) {
        Ok(frames) => frames,
        Err(error) => {
            println!("child: {error}");
            return;
        }
    };
    let neighbourhood = Resolution::Kernel { interface: frames.caps().interface.unwrap() };
    let options = EtherOptions { local, vlan: None, resolution: neighbourhood, ipv4_checksum: true };
    let mut port = Ether::new(frames, options).unwrap();
    let started = Instant::now();
    let mut reported = false;
    // Busy until it is killed.
    while started.elapsed() < TIMEOUT {
        send(&mut port, to, &mut std::iter::repeat_n(vec![1; 1000], 32));
        if receive(&mut port, &mut |_, _, _| {}) > 0 && !reported {
            println!("child: busy");
            reported = true;
        }
    }
}

fn start_child(end: &End, local: SocketAddr, to: SocketAddr, before: &[&str]) -> std::process::Child {
    let mut command = Command::new("ip");
    command.args(["netns", "exec", end.name()]).args(before).arg(std::env::current_exe().unwrap());
    command.args(["--exact", "xdp::child", "--nocapture"]).env(CHILD, format!("{local} {to}"));
    command.stdout(Stdio::piped()).spawn().unwrap()
}

#[test]
fn a_worker_that_is_killed_leaves_nothing_behind() {
    let subject = "killing an xdp worker";
    let Some(link) = link_or_skip(1500, subject) else { return };
    let to_a = address(&link.a, false);
    let to_b = address(&link.b, false);
    let Some(mut b) = open_or_skip(&link.b, to_b, subject) else { return };
    for _ in 0..3 {
        // `ip netns exec` becomes the child, so that it is the worker itself that is killed.
        let mut child = start_child(&link.a, to_a, to_b, &[]);
        let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
        let started = Instant::now();
        let reader = std::thread::spawn(move || {
            lines.find(|line| line.as_ref().is_ok_and(|line| line.contains("child:")))
        });
        while !reader.is_finished() {
            assert!(started.elapsed() < TIMEOUT, "the worker does not get to work");
            send(&mut b, to_a, &mut std::iter::repeat_n(vec![2; 1000], 32));
            receive(&mut b, &mut |_, _, _| {});
        }
        assert_eq!(reader.join().unwrap().unwrap().unwrap(), "child: busy");
        child.kill().unwrap();
        child.wait().unwrap();
        // The kernel receives the port's traffic again.
        let socket = link.a.run(|| UdpSocket::bind(to_a).unwrap());
        socket.set_read_timeout(Some(Duration::from_millis(10))).unwrap();
        let started = Instant::now();
        let mut bytes = [0; 2000];
        while socket.recv(&mut bytes).is_err() {
            assert!(started.elapsed() < TIMEOUT, "the program stays on the interface");
            send(&mut b, to_a, &mut std::iter::once(vec![3; 100]));
        }
        drop(socket);
        tcp_passes(&link);
    }
    let mut a = open(&link.a, to_a).expect("the next start succeeds");
    wait_until_connected(&mut a, &mut b);
    wait_until_connected(&mut b, &mut a);
}

#[test]
fn missing_capabilities_are_named() {
    let subject = "xdp without privileges";
    let Some(link) = link_or_skip(1500, subject) else { return };
    let local = address(&link.a, false);
    if open_or_skip(&link.a, local, subject).is_none() {
        return;
    }
    let child = start_child(
        &link.a,
        local,
        local,
        &["setpriv", "--bounding-set=-net_raw,-net_admin,-bpf,-sys_admin", "--inh-caps=-all"],
    );
    let output = child.wait_with_output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(text.contains("CAP_NET_RAW, CAP_NET_ADMIN and CAP_BPF"), "{text}");
}
