//! A task that tokio starts directly escapes the supervisor of velo-control: it reads the host's clock, nobody reports
//! its panic, and it outlives a simulated crash.

use crate::modules::Crate;

const UNSUPERVISED: [&str; 3] = ["tokio::spawn", "tokio::task::spawn", "tokio::task::spawn_blocking"];

#[test]
fn the_control_service_starts_its_tasks_through_the_supervisor() {
    let mut folders = crate::source_folders();
    folders.retain(|folder| folder.starts_with("../control/service") && !folder.ends_with("runtime/src"));
    assert!(!folders.is_empty());
    let files: Vec<_> = folders
        .iter()
        .flat_map(|folder| Crate::read(folder).modules.into_values())
        .filter(|module| {
            module.references.iter().any(|path| UNSUPERVISED.contains(&path.join("::").as_str()))
        })
        .map(|module| module.file)
        .collect();
    assert!(files.is_empty(), "use `spawn` and `spawn_blocking` of `velo_runtime` in {files:#?}");
}
