//! Read permissions that no tree records: those of a single file and of a tree's root directory. An id covers
//! only content, so velod stores them on the node where the content was put.

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use velo_context::output::Output;
use velo_object::{ObjectId, Readers};
use velo_socket::{Attribute, Client};

/// Returns the read permissions of a path. A source that is not a local file, such as a QEMU export, counts
/// as private.
pub fn of(path: &Path) -> Readers {
    std::fs::metadata(path).map_or(Readers::Owner, |metadata| Readers::of(metadata.permissions().mode(), 4))
}

/// Notes that restricted permissions apply only on this node.
pub fn note_if_restricted(output: &Output, path: &Path, readers: Readers) {
    if readers != Readers::Everybody {
        output.note(format!(
            "{} is not world-readable: `velo get` keeps this restriction on this node, but other nodes apply their umask",
            path.display(),
        ));
    }
}

/// Stores the read permissions of an object. World-readable objects need no record.
pub fn store(velod: &mut Client, id: ObjectId, readers: Readers) -> anyhow::Result<()> {
    let value = match readers {
        Readers::Owner => Some("owner"),
        Readers::Group => Some("group"),
        Readers::Everybody => None,
    };
    Ok(velod.set_attribute(Attribute::Readers, id, value)?)
}

/// Returns the stored read permissions of an object.
pub fn load(velod: &mut Client, id: ObjectId) -> anyhow::Result<Readers> {
    Ok(match velod.attribute(Attribute::Readers, id)?.as_deref() {
        None => Readers::Everybody,
        Some("group") => Readers::Group,
        Some(_) => Readers::Owner,
    })
}
