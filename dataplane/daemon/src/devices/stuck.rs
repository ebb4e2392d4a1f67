//! Reports a device that has stopped, because its transfers otherwise only look slow.

use std::collections::HashMap;

use velo_socket::Status;
use velo_swarm::DeviceId;

use crate::notes::{Notes, Subject};

/// The time for which a device is stalled before it is reported. A busy disk pauses for a few seconds.
const REPORT_AFTER_US: u64 = 8_000_000;

/// The stalled devices, each with the time at which it is reported, unless that has happened.
#[derive(Debug, Default)]
pub(crate) struct StuckDevices(HashMap<DeviceId, Option<u64>>);

impl StuckDevices {
    /// Keeps a note for each device that has long been among the `stalled` ones.
    pub(crate) fn update(&mut self, now: u64, stalled: &[DeviceId], notes: &Notes) {
        for (device, _) in self.0.extract_if(|device, _| !stalled.contains(device)) {
            notes.clear(Subject::Device(device));
        }
        for &device in stalled {
            let report_at = self.0.entry(device).or_insert(Some(now + REPORT_AFTER_US));
            if report_at.take_if(|at| *at <= now).is_some() {
                let mounts = std::fs::read("/proc/self/mountinfo").unwrap_or_default();
                let name = describe(device, &String::from_utf8_lossy(&mounts));
                let text =
                    format!("{name} completes no writes, so its transfers wait: check its disk or server");
                notes.set(Subject::Device(device), format!("{}{text}", Status::STUCK_NOTE));
            }
        }
    }
}

/// Names a device by its mount point. A caller's volume may be mounted only in another namespace.
fn describe(device: DeviceId, mountinfo: &str) -> String {
    let number = format!("{}:{}", rustix::fs::major(device), rustix::fs::minor(device));
    let mount_point = mountinfo.lines().find_map(|line| {
        let mut fields = line.split(' ');
        (fields.nth(2)? == number).then(|| fields.nth(1))?
    });
    match mount_point {
        Some(path) => format!("{} (device {number})", path.replace("\\040", " ")),
        None if device == super::STORE => "the store".to_owned(),
        None => format!("the device {number}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_long_stall_has_a_note_and_it_ends_with_the_stall() {
        let mut stuck = StuckDevices::default();
        let notes = Notes::default();
        let mut note_count = |seconds: u64, stalled: &[DeviceId]| {
            stuck.update(seconds * 1_000_000, stalled, &notes);
            notes.all().len()
        };
        assert_eq!([note_count(0, &[1, 2]), note_count(5, &[1]), note_count(9, &[1, 2])], [0, 0, 1]);
        assert_eq!([note_count(17, &[1, 2]), note_count(18, &[])], [2, 0]);
    }

    #[test]
    fn a_device_is_named_by_its_mount_point() {
        let mounts =
            "22 1 8:1 / / rw - ext4 /dev/sda1 rw\n40 22 0:53 / /mnt/team\\040a rw - nfs server:/a rw\n";
        assert_eq!(describe(rustix::fs::makedev(0, 53), mounts), "/mnt/team a (device 0:53)");
        assert_eq!(describe(rustix::fs::makedev(7, 2), mounts), "the device 7:2");
    }
}
