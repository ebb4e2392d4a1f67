//! The interface to a package manager.

use std::fmt;

use anyhow::Result;

use crate::layout::Written;
use crate::lockfile::Inputs;
use crate::resolver::{Resolver, Trees};

/// A package manager, set up for one project.
pub trait Ecosystem {
    /// Returns the interpreter's name and version.
    fn interpreter(&self) -> String;
    /// Returns the tool's flags that select packages.
    fn selection(&self) -> Vec<String>;
    /// Lists the packages, and passes them to the resolver. Does not change the project.
    fn resolve(&self, inputs: &Inputs, resolver: &Resolver<'_>) -> Result<Trees>;
    /// Writes the trees into the environment, and lets the tool install the rest.
    fn install(&self, trees: &Trees, written: &mut Written) -> Result<()>;
}

/// The reason why Velo shares nothing of an environment. A sync then runs the real tool alone.
#[derive(Debug)]
pub struct Unshared(pub String);

impl Unshared {
    pub fn because(reason: impl Into<String>) -> anyhow::Error {
        anyhow::Error::msg(Self(reason.into()))
    }

    /// Marks the failure of a tool outside the project. It may succeed in the project, and otherwise has the better message.
    pub fn after(error: anyhow::Error) -> anyhow::Error {
        error.context(Self("the packages could not be prepared for sharing".into()))
    }
}

impl fmt::Display for Unshared {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}
