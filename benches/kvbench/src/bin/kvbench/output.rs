//! Writes the results of a run: tables on the terminal, and JSON, history, SVG and `.hgrm` files.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{BufWriter, Write};
use std::path::{Path, PathBuf};

use anyhow::Context;
use kvbench::report::{compare, hgrm, svg};
use kvbench::{Recorder, Report};

use crate::args::Args;

/// Returns whether standard output is reserved for JSON (`--json -`).
pub fn is_json_on_stdout(args: &Args) -> bool {
    args.json.as_deref() == Some(Path::new("-"))
}

/// A file's stem and the reports in that file.
type NamedReports = (String, Vec<Report>);

/// Reads a file of reports.
pub fn read(path: &Path) -> anyhow::Result<NamedReports> {
    let text = fs::read_to_string(path).with_context(|| format!("reading {}", path.display()))?;
    let reports = compare::read(&text).with_context(|| format!("{} is not a kvbench JSON report", path.display()))?;
    Ok((path.file_stem().unwrap_or_default().to_string_lossy().into_owned(), reports))
}

/// Checks that the directory of every output file exists.
pub fn check_paths(files: &[&Option<PathBuf>]) -> anyhow::Result<()> {
    for path in files.iter().copied().flatten().filter(|path| *path != Path::new("-")) {
        let dir = path.parent().filter(|dir| !dir.is_empty()).unwrap_or(Path::new("."));
        anyhow::ensure!(dir.is_dir(), "cannot write {}: directory {} does not exist", path.display(), dir.display());
    }
    Ok(())
}

/// Prints to standard output. A broken pipe is not an error.
pub fn print(text: &str) -> std::io::Result<()> {
    match std::io::stdout().write_all(text.as_bytes()) {
        Err(error) if error.kind() != std::io::ErrorKind::BrokenPipe => Err(error),
        _ => Ok(()),
    }
}

/// Prints the result tables, then writes each requested output file.
pub fn write_results(
    args: &Args,
    report: &Report,
    recorder: Option<&Recorder>,
    old: Option<NamedReports>,
) -> anyhow::Result<()> {
    let mut text = if args.diagnostics { format!("{report:#}\n") } else { format!("{report}\n") };
    let breakdowns = report.phases.iter().filter_map(|phase| Some(phase.breakdown_us?.line(&phase.phase)));
    for line in breakdowns.filter(|_| args.breakdown) {
        text.push_str(&format!("{line}\n"));
    }
    for phase in report.phases.iter().filter(|_| args.breakdown || args.shared_client) {
        text.extend(phase.client_cpu_us.map(|us| format!("{}, client CPU per key: {us:.2} µs\n", phase.phase)));
    }
    if let Some((old_name, old)) = old {
        let now = ("now", std::slice::from_ref(report));
        text.push_str(&format!("\n{}", compare::compare((&old_name, &old), now)));
    }
    let json = serde_json::to_string_pretty(report)?;
    if is_json_on_stdout(args) {
        ringkv_process::stream::print_to_stderr(text);
        print(&format!("{json}\n")).context("writing to standard output")?;
    } else {
        print(&text).context("writing to standard output")?;
        if let Some(path) = &args.json {
            write(path, |file| writeln!(file, "{json}"))?;
        }
    }
    if let (Some(path), Some(recorder)) = (&args.history, recorder) {
        write(path, |file| recorder.write(file))?;
    }
    if let Some(path) = &args.svg {
        write(path, |file| svg::write(report, file))?;
    }
    if let Some(path) = &args.hgrm {
        for (phase, path) in report.phases.iter().zip(phase_paths(path, report)) {
            write(&path, |file| hgrm::write(&phase.latencies, file))?;
        }
    }
    Ok(())
}

/// Creates the file at `path`, and lets `write_body` fill it.
pub fn write(path: &Path, write_body: impl FnOnce(&mut BufWriter<File>) -> std::io::Result<()>) -> anyhow::Result<()> {
    let mut file = BufWriter::new(File::create(path).with_context(|| format!("creating {}", path.display()))?);
    write_body(&mut file).and_then(|()| file.flush()).with_context(|| format!("writing {}", path.display()))
}

/// Returns one path per phase: `run.hgrm` for a single phase, otherwise `run-get.hgrm`, `run-get-2.hgrm` and so on.
fn phase_paths(path: &Path, report: &Report) -> Vec<PathBuf> {
    if report.phases.len() == 1 {
        return vec![path.to_owned()];
    }
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    let stem = path.file_stem().unwrap_or_default().to_string_lossy();
    let extension = path.extension().map(|extension| format!(".{}", extension.to_string_lossy())).unwrap_or_default();
    let mut paths = Vec::new();
    for phase in &report.phases {
        let occurrence = counts.entry(&phase.phase).or_default();
        *occurrence += 1;
        let number = if *occurrence > 1 { format!("-{occurrence}") } else { String::new() };
        paths.push(path.with_file_name(format!("{stem}-{}{number}{extension}", phase.phase)));
    }
    paths
}
