//! The standalone velo-control binary. Its optional argument is the configuration file.

fn main() -> anyhow::Result<()> {
    let file = std::env::args_os().nth(1).map(std::path::PathBuf::from);
    let config = velo_config::Config::load(file.as_deref(), std::env::vars(), &[])?;
    velo_control::run(config)
}
