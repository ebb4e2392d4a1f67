//! Several nodes on one machine. The instance number determines a node's data directory, name and ports.

use std::path::PathBuf;

use velo_config::Config;

use crate::exit::Failure;

/// Port offset between instances. The packet fabric needs up to 64 ports, one for each worker.
const PORT_STRIDE: u16 = 100;
/// Maximum length of a node name before the instance suffix.
const MAX_NAME_BYTES: usize = 61;

/// Adapts the configuration to instance `number`. If `has_data_dir` is set, the data directory is unchanged.
pub fn select(config: &mut Config, number: u16, has_data_dir: bool) -> anyhow::Result<()> {
    if number == 0 {
        return Ok(());
    }
    let mut name = config.node_name();
    while name.len() > MAX_NAME_BYTES {
        name.pop();
    }
    config.node.name = format!("{name}-{number}");
    if !has_data_dir {
        // `components` drops a trailing slash.
        let mut dir = config.node.data_dir.components().as_path().as_os_str().to_owned();
        dir.push(format!("-{number}"));
        config.node.data_dir = PathBuf::from(dir);
    }
    let net = &mut config.net;
    let udp = &mut config.fabric.udp;
    let gossip = &mut config.gossip;
    let single = [&mut udp.listen, &mut gossip.listen, &mut config.http.listen];
    let optional = [
        &mut udp.advertise,
        &mut gossip.advertise,
        &mut config.http.metrics,
        &mut config.hub.listen,
        &mut config.oci.listen,
        &mut config.s3.listen,
        &mut config.repositories.listen,
        &mut config.packages.listen,
        &mut config.builds.listen,
    ];
    for address in net.listen.iter_mut().chain(single).chain(optional.into_iter().flatten()) {
        address.set_port(offset_port(&address.to_string(), address.port(), number)?);
    }
    for address in &mut net.advertise {
        address.port = offset_port(&address.to_string(), address.port, number)?;
    }
    Ok(())
}

/// Adds the instance's offset to the port of `address`, unless it is 0 (any free port).
fn offset_port(address: &str, port: u16, number: u16) -> anyhow::Result<u16> {
    if port == 0 {
        return Ok(0);
    }
    number.checked_mul(PORT_STRIDE).and_then(|ports| port.checked_add(ports)).ok_or_else(|| {
        let max = (u16::MAX - port) / PORT_STRIDE;
        Failure::usage(format!(
            "--instance {number} is too high: the port of {address} allows instances up to {max}"
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn configured() -> Config {
        let mut config = Config::default();
        config.node.name = "host".to_owned();
        config.node.data_dir = "/var/lib/velo/".into();
        config.hub.listen = "127.0.0.1:0".parse().ok();
        config
    }

    #[test]
    fn each_instance_has_a_directory_a_name_and_ports_of_its_own() {
        let mut config = configured();
        select(&mut config, 2, false).expect("ports are in range");
        assert_eq!(config.node.data_dir, PathBuf::from("/var/lib/velo-2"));
        assert_eq!(config.node.name, "host-2");
        let ports =
            [config.net.listen[0], config.fabric.udp.listen, config.gossip.listen, config.http.listen];
        assert_eq!(ports.map(|address| address.port()), [7640, 7642, 7640, 7641]);
        assert_eq!(config.hub.listen.map(|address| address.port()), Some(0), "port 0 is not offset");
        let mut config = configured();
        select(&mut config, 0, false).expect("instance 0 is valid");
        assert_eq!(config, configured());
        select(&mut config, 1, true).expect("ports are in range");
        assert_eq!(config.node.data_dir, configured().node.data_dir, "explicit data_dir is kept");
    }

    #[test]
    fn rejects_instance_with_port_overflow() {
        let mut config = configured();
        config.http.listen.set_port(65_000);
        let error = select(&mut config, 6, false).expect_err("there is no port 65600").to_string();
        assert!(error.contains("127.0.0.1:65000") && error.contains("up to 5"), "{error}");
    }
}
