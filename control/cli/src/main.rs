//! The executable. Its code is in a library, which Cargo compiles beside the daemons: an executable must wait for them.
#![forbid(unsafe_code)]

fn main() -> std::process::ExitCode {
    velo::main()
}
