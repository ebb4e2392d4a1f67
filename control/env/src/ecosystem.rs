//! The interface to a package manager.

use std::path::PathBuf;

use anyhow::Result;

use crate::layout::Written;
use crate::lockfile::Inputs;
use crate::resolver::{Resolver, Trees};

/// A package manager, set up for one project.
pub trait Ecosystem {
    /// Returns the interpreter's name and version.
    fn interpreter(&self) -> Result<String>;
    /// Returns the tool's flags that select packages.
    fn selection(&self) -> Vec<String>;
    /// Returns the environment's directory.
    fn target(&self) -> PathBuf;
    /// Lists the packages, and passes them to the resolver. Does not change the project.
    fn resolve(&self, inputs: &Inputs, resolver: &Resolver<'_>) -> Result<Trees>;
    /// Writes the environment, and lets the tool install the project itself.
    fn install(&self, trees: &Trees, written: &mut Written) -> Result<()>;
}
