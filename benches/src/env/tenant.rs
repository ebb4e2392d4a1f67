//! The start of a tenant over a Debian root.

use anyhow::Result;

use super::workspace::Workspace;
use crate::nodes::put;
use crate::report::Report;
use crate::timing::median;
use crate::tools;

/// Copies the files of the host's required packages and of libc. Some, such as manuals, may be absent.
const COPY_DEBIAN: &str = r#"
mkdir -p root/usr/bin root/usr/sbin root/usr/lib root/usr/lib64
ln -s usr/bin usr/sbin usr/lib usr/lib64 root
dpkg-query -W -f '${Priority} ${binary:Package}\n' | sed -n 's/^required //p' | xargs dpkg -L libc6 |
  sed -nE 's,^/(bin|sbin|lib|lib64)(/|$),/usr&,; s,^/,,p' |
  tar -c -C / --no-recursion --ignore-failed-read -T - | tar -x -C root
"#;

pub fn rows(report: &mut Report, workspace: &Workspace) -> Result<()> {
    if tools::find("bwrap").and(tools::find("dpkg")).is_none() {
        report.note("velo run is not measured: it needs bubblewrap on Debian");
        return Ok(());
    }
    workspace.run(COPY_DEBIAN)?;
    put(&workspace.cluster.nodes[0], &workspace.cluster.path("root"), &["--name", "debian"])?;
    report.info("velo run: size of the Debian root", workspace.disk_bytes("root")? / 1e6, "MB");
    let mut run = workspace.velo(0, &["run", "--rootfs", "debian", "--", "true"]);
    tools::run(&mut run)?;
    let times = (0..21).map(|_| Ok(workspace.time(0, &mut run)?.seconds * 1e3)).collect::<Result<_>>()?;
    report.at_most("velo run -- true over a Debian root", median(times), "ms", 50.0, 25.0);
    Ok(())
}
