//! Handles kubelet's calls.

use std::collections::{BTreeSet, HashMap};
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use prost::Message as _;

use crate::grpc::{self, Code, Status};
use crate::messages::{
    BoolValue, GetPluginInfoResponse, NodeGetCapabilitiesResponse, NodeGetInfoResponse,
    NodePublishVolumeRequest, NodeServiceCapability, NodeUnpublishVolumeRequest, PluginInfo, ProbeResponse,
    RegistrationStatus, Rpc,
};
use crate::{NAME, Pod, Volume, Volumes};

/// Prefix of the volume attributes that Kubernetes itself adds.
const KUBERNETES_PREFIX: &str = "csi.storage.k8s.io/";
/// The node capability with which kubelet passes `fsGroup` to the driver.
const VOLUME_MOUNT_GROUP: i32 = 6;

/// The CSI identity and node services of one host.
pub struct Driver<V> {
    name: &'static str,
    volumes: V,
    node: String,
    /// Path of the driver's socket, as kubelet sees it.
    endpoint: PathBuf,
    /// Targets with an operation in progress.
    busy: LockedTargets,
}

type LockedTargets = Mutex<BTreeSet<PathBuf>>;

impl<V: Volumes> Driver<V> {
    /// Creates the driver for the node named `node`. kubelet calls it at `endpoint`.
    pub fn new(volumes: V, node: String, endpoint: PathBuf) -> Self {
        Self { name: NAME, volumes, node, endpoint, busy: LockedTargets::default() }
    }

    /// Registers the driver under another name than [`NAME`].
    pub fn named(self, name: &'static str) -> Self {
        Self { name, ..self }
    }

    pub(crate) fn handle(&self, path: &str, body: &[u8]) -> Result<Vec<u8>, Status> {
        Ok(match path {
            "/csi.v1.Identity/GetPluginInfo" => {
                let name = self.name.to_owned();
                let vendor_version = env!("CARGO_PKG_VERSION").to_owned();
                GetPluginInfoResponse { name, vendor_version }.encode_to_vec()
            }
            "/csi.v1.Identity/GetPluginCapabilities" => Vec::new(),
            "/csi.v1.Node/NodeGetCapabilities" => {
                let capabilities =
                    vec![NodeServiceCapability { rpc: Some(Rpc { kind: VOLUME_MOUNT_GROUP }) }];
                NodeGetCapabilitiesResponse { capabilities }.encode_to_vec()
            }
            "/csi.v1.Identity/Probe" => {
                let ready = Some(BoolValue { value: self.volumes.is_ready() });
                ProbeResponse { ready }.encode_to_vec()
            }
            "/csi.v1.Node/NodeGetInfo" => NodeGetInfoResponse { node_id: self.node.clone() }.encode_to_vec(),
            "/csi.v1.Node/NodePublishVolume" => {
                self.publish(&parse_volume(&grpc::read(body)?)?)?;
                Vec::new()
            }
            "/csi.v1.Node/NodeUnpublishVolume" => {
                let request: NodeUnpublishVolumeRequest = grpc::read(body)?;
                self.unpublish(&parse_target(&request.volume_id, &request.target_path)?)?;
                Vec::new()
            }
            "/pluginregistration.Registration/GetInfo" => PluginInfo {
                kind: "CSIPlugin".to_owned(),
                name: self.name.to_owned(),
                endpoint: self.endpoint.to_string_lossy().into_owned(),
                supported_versions: vec!["1.0.0".to_owned()],
            }
            .encode_to_vec(),
            "/pluginregistration.Registration/NotifyRegistrationStatus" => {
                match grpc::read::<RegistrationStatus>(body)? {
                    status if status.plugin_registered => tracing::info!("kubelet registered this driver"),
                    status => tracing::error!(status.error, "kubelet does not accept this driver"),
                }
                Vec::new()
            }
            other => {
                let reason = format!(
                    "{NAME} supports only inline and static volumes and does not implement the call {other}"
                );
                return Err(Status::new(Code::Unimplemented, reason));
            }
        })
    }

    fn publish(&self, volume: &Volume) -> Result<(), Status> {
        let _lock = TargetLock::acquire(&self.busy, &volume.target)?;
        self.volumes.publish(volume)
    }

    fn unpublish(&self, target: &Path) -> Result<(), Status> {
        // If a mount is in progress, cancel it. kubelet retries the call.
        let _lock = TargetLock::acquire(&self.busy, target).inspect_err(|_| self.volumes.cancel(target))?;
        self.volumes.unpublish(target)
    }
}

/// Exclusive lock on a target path.
struct TargetLock<'a> {
    busy: &'a LockedTargets,
    target: &'a Path,
}

impl<'a> TargetLock<'a> {
    fn acquire(busy: &'a LockedTargets, target: &'a Path) -> Result<Self, Status> {
        if !busy.lock().insert(target.to_owned()) {
            let reason = format!("{} is being mounted or unmounted: retry later", target.display());
            return Err(Status::new(Code::Aborted, reason));
        }
        Ok(Self { busy, target })
    }
}

impl Drop for TargetLock<'_> {
    fn drop(&mut self) {
        self.busy.lock().remove(self.target);
    }
}

fn invalid(reason: impl Into<String>) -> Status {
    Status::new(Code::InvalidArgument, reason)
}

fn parse_target(volume_id: &str, path: &str) -> Result<PathBuf, Status> {
    if volume_id.is_empty() {
        return Err(invalid("volume_id is required"));
    }
    if !Path::new(path).is_absolute() {
        return Err(invalid("target_path must be an absolute path"));
    }
    Ok(PathBuf::from(path))
}

/// Validates a publish request and extracts its volume.
fn parse_volume(request: &NodePublishVolumeRequest) -> Result<Volume, Status> {
    let target = parse_target(&request.volume_id, &request.target_path)?;
    let capability = request.volume_capability.as_ref();
    if capability.ok_or_else(|| invalid("volume_capability is required"))?.block.is_some() {
        return Err(invalid("content is mounted as a directory, not as a device"));
    }
    let attributes: HashMap<&str, &str> = request
        .volume_context
        .iter()
        .filter(|(name, _)| !name.starts_with(KUBERNETES_PREFIX))
        .map(|(name, value)| (name.as_str(), value.trim()))
        .collect();
    if let Some(unknown) =
        attributes.keys().find(|name| !["content", "resource", "include", "lazy", "timeout"].contains(name))
    {
        let supported = "`content`, `resource`, `include`, `lazy` and `timeout`";
        return Err(invalid(format!(
            "`{unknown}` is not a volume attribute: the attributes are {supported}"
        )));
    }
    let text = |name| attributes.get(name).filter(|text| !text.is_empty()).map(|text| (*text).to_owned());
    let is_resource = text("resource").is_some();
    if is_resource && text("content").or(text("include")).is_some() {
        return Err(invalid("the resource decides the files: remove the attributes `content` and `include`"));
    }
    let Some(content) = text("content").or(text("resource")) else {
        return Err(invalid(
            "the attribute `content` is missing: it names the content to mount, such as `models/llama-3`",
        ));
    };
    let lazy = match attributes.get("lazy").copied() {
        Some("true") => true,
        Some("false") | None => false,
        Some(other) => {
            return Err(invalid(format!("the attribute `lazy` is `{other}`: write `true` or `false`")));
        }
    };
    let timeout = attributes.get("timeout").map(|timeout| (*timeout).to_owned());
    let group = capability.and_then(|capability| Some(&capability.mount.as_ref()?.volume_mount_group));
    let group = group.filter(|group| !group.is_empty()).map(|group| group.parse()).transpose();
    let group = group.map_err(|_| invalid("volume_mount_group must be a numeric group id"))?;
    let [namespace, name, uid, account] = ["pod.namespace", "pod.name", "pod.uid", "serviceAccount.name"]
        .map(|key| {
            request.volume_context.get(&format!("{KUBERNETES_PREFIX}{key}")).cloned().unwrap_or_default()
        });
    let pod = Pod { namespace, name, uid, account };
    Ok(Volume {
        content,
        is_resource,
        include: text("include"),
        secrets: request.secrets.clone(),
        target,
        lazy,
        timeout,
        group,
        pod,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::messages::VolumeCapability;

    fn parse(attributes: &[(&str, &str)]) -> Result<Volume, String> {
        let attributes = attributes.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
        let request = NodePublishVolumeRequest {
            volume_id: "csi-1".to_owned(),
            target_path: "/pods/1/mount".to_owned(),
            volume_capability: Some(VolumeCapability::default()),
            volume_context: attributes.collect(),
            secrets: Default::default(),
        };
        parse_volume(&request).map_err(|status| status.message)
    }

    #[test]
    fn validates_volume_attributes() {
        let pod = ("csi.storage.k8s.io/pod.name", "vllm-0");
        let volume = parse(&[pod, ("content", " models/a:1 "), ("lazy", "true")]).expect("valid");
        assert_eq!((volume.content.as_str(), volume.lazy, volume.timeout), ("models/a:1", true, None));
        for (attributes, expected) in [
            (&[pod][..], "`content` is missing"),
            (&[("content", "a"), ("resource", "b")], "the resource decides"),
            (&[("content", "a"), ("lazy", "yes")], "write `true` or `false`"),
            (&[("content", "a"), ("Lazy", "true")], "`Lazy` is not a volume attribute"),
        ] {
            let reason = parse(attributes).err().expect("invalid attributes");
            assert!(reason.contains(expected), "{reason}");
        }
    }

    #[test]
    fn a_target_lock_is_exclusive() {
        let busy = LockedTargets::default();
        let lock = TargetLock::acquire(&busy, Path::new("/a")).expect("free");
        assert_eq!(
            TargetLock::acquire(&busy, Path::new("/a")).err().map(|status| status.code),
            Some(Code::Aborted)
        );
        assert!(TargetLock::acquire(&busy, Path::new("/b")).is_ok());
        drop(lock);
        assert!(TargetLock::acquire(&busy, Path::new("/a")).is_ok());
    }
}
