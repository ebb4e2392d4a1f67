//! Container images from a real registry: the mirror with real clients, `oci://` URLs, and `velo oci setup`.

mod clients;
mod files;
mod logins;
mod ollama;
mod pulls;
mod setup;
