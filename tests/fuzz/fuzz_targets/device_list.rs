//! Lists of RDMA devices: whatever parses must survive being written.
#![no_main]

// The whole crate would add the dependencies of its logging.
#[allow(dead_code)]
#[path = "../../../config/src/device_list.rs"]
mod device_list;

use device_list::DeviceList;
use libfuzzer_sys::fuzz_target;

fuzz_target!(|text: &str| {
    if let Ok(list) = text.parse::<DeviceList>() {
        assert_eq!(list.to_string().parse(), Ok(list));
    }
});
