//! Compiles the C shim against the installed libfabric if the feature `libfabric` is enabled.

fn main() {
    println!("cargo::rerun-if-changed=shim.c");
    #[cfg(feature = "libfabric")]
    match pkg_config::Config::new().atleast_version("1.17").cargo_metadata(false).probe("libfabric") {
        Ok(library) => {
            cc::Build::new().file("shim.c").includes(&library.include_paths).compile("velo_libfabric_shim");
            for path in &library.link_paths {
                println!("cargo::rustc-link-search=native={}", path.display());
            }
            println!("cargo::rustc-link-lib=dylib=fabric");
        }
        Err(reason) => {
            println!(
                "cargo::error=the feature libfabric needs libfabric 1.17 or later (Debian: libfabric-dev): {reason}"
            );
        }
    }
}
