//! A project for data analysis and web services, compared with uv.

use anyhow::{Context, Result};
use velo_tests::services::tool;

use super::workspace::{Workspace, speed_row};
use crate::report::{Report, Thresholds};
use crate::timing::median;

const DEPENDENCIES: &str = "pandas scipy scikit-learn matplotlib fastapi uvicorn sqlalchemy boto3 requests httpx \
                            rich pytest jinja2 pyyaml sympy networkx tqdm";

pub fn rows(report: &mut Report, workspace: &mut Workspace) -> Result<()> {
    let uv = tool("uv", "uv").context("uv cannot be installed")?;
    workspace.path = format!("{}:{}", uv.with_file_name("").display(), workspace.path);
    workspace
        .run(&format!("uv init --bare template; cd template; uv add --no-sync six==1.16.0 {DEPENDENCIES}"))?;
    workspace.run("cp -r template first; cp -r template further")?;
    report.info("Python: packages", workspace.sync(0, "first", "/environments/0/trees")?, "");
    let [compiled, plain, ours] = workspace.compare([
        workspace.shell("uv sync --frozen --compile-bytecode"),
        workspace.shell("uv sync --frozen"),
        workspace.velo(0, &["env", "sync"]),
    ])?;
    let name = "Python: second project";
    speed_row(report, name, ours, ("uv sync --compile-bytecode", compiled), Thresholds::new(30.0, 80.0));
    speed_row(report, name, ours, ("uv sync", plain), Thresholds::new(1.0, 2.5));
    workspace.disk_row(report, "Python")?;

    let further = workspace.time(1, &mut workspace.velo(1, &["env", "sync", "further"]))?;
    let name = "Python: processor time on a further node / uv sync --compile-bytecode";
    report.at_most(name, further.cpu_seconds / compiled.cpu_seconds, "", 0.33, 0.15);

    let import = || workspace.time(1, &mut workspace.shell("further/.venv/bin/python -c 'import pandas'"));
    let ratios = (0..5).map(|_| {
        workspace.run("rm -r further/.venv")?;
        workspace.sync(1, "further", "/seconds")?;
        Ok(import()?.cpu_seconds / import()?.cpu_seconds)
    });
    let ratio = median(ratios.collect::<Result<_>>()?);
    report.at_most("Python: processor time of the first import pandas / the second", ratio, "", 1.1, 1.1);

    workspace.run("cd first; uv add --no-sync six==1.17.0")?;
    workspace.change_row(report, "Python")
}
