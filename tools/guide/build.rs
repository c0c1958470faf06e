//! Turns each Rust block of the guide into a function of `guide-example`, and each page with steps into a test.

#[path = "src/page.rs"]
mod page;

use page::{Kind, Step};
use std::path::Path;

/// The pages that run with every change. The others are ignored tests, because together they take minutes.
const QUICK_PAGES: [&str; 3] = ["README.md", "docs/use/client.md", "docs/use/modelling.md"];

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo::rerun-if-changed=../../docs\ncargo::rerun-if-changed=../../README.md");
    let root = Path::new("../..");
    let mut examples = String::new();
    let mut tests = String::new();
    for page in page::pages(root)? {
        let steps = page::steps(&std::fs::read_to_string(root.join(&page))?);
        for step in steps.iter().filter(|step| step.kind == Kind::Rust) {
            examples += &format!("(\"{page}:{}\", || {{\n{}\n}}),\n", step.line, body(step));
        }
        if steps.iter().any(|step| step.not_run.is_none()) {
            let file_name = page.rsplit('/').next().unwrap_or_default();
            let name = file_name.trim_end_matches(".md").replace('-', "_").to_lowercase();
            let ignore = if QUICK_PAGES.contains(&&*page) { "" } else { "#[ignore = \"run by .ci/long guide\"]" };
            tests += &format!("#[test] {ignore} fn {name}() {{ crate::session::run_page({page:?}) }}\n");
        }
    }
    let out = std::path::PathBuf::from(std::env::var("OUT_DIR")?);
    std::fs::write(out.join("examples.rs"), format!("&[\n{examples}]"))?;
    Ok(std::fs::write(out.join("pages.rs"), tests)?)
}

/// Returns the statements that run a whole program, or else a fragment, which may use a connected `client`.
fn body(Step { code, .. }: &Step) -> String {
    if code.contains("fn main(") {
        return format!("{code}\nmain()");
    }
    let connect = if code.contains("let client") { "" } else { "let client = crate::connect().await?;" };
    format!("crate::block_on(Box::pin(async {{\n{connect}\n{code}\nOk(())\n}}))")
}
