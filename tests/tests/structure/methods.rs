//! Finds types whose methods are spread over many files. Such a type holds the state of several components.

use std::collections::{BTreeMap, BTreeSet};

use crate::modules::Crate;

/// Describes each type that has inherent `impl` blocks in more than `max_files` files.
pub fn scattered_types(code: &Crate, max_files: usize) -> Vec<String> {
    let mut files_by_type = BTreeMap::<_, BTreeSet<_>>::new();
    for (path, module) in &code.modules {
        for definition in module.implemented_types.iter().filter_map(|name| code.resolve(path, name)) {
            files_by_type.entry(definition.join("::")).or_default().insert(&module.file);
        }
    }
    files_by_type.retain(|_, files| files.len() > max_files);
    files_by_type.iter().map(|(name, files)| format!("{name} has methods in {} files", files.len())).collect()
}
