//! The files of the page, embedded in the binary.

/// Pairs each file name with the content of that file.
macro_rules! embed {
    ($($name:literal,)*) => {
        &[$(($name, include_bytes!(concat!("../../../page/", $name)))),*]
    };
}

/// The name and content of every file in `tools/kvctl/page`.
const ASSETS: &[(&str, &[u8])] = embed![
    "css/base.css",
    "css/controls.css",
    "css/layout.css",
    "css/panels.css",
    "css/ring.css",
    "icon.svg",
    "index.html",
    "js/api.js",
    "js/app.js",
    "js/dom.js",
    "js/format.js",
    "js/main.js",
    "js/model.js",
    "js/panels/charts.js",
    "js/panels/console.js",
    "js/panels/lists.js",
    "js/panels/network.js",
    "js/panels/nodes.js",
    "js/panels/racks.js",
    "js/panels/result.js",
    "js/panels/scenarios.js",
    "js/panels/shards.js",
    "js/panels/summary.js",
    "js/ring/bands.js",
    "js/ring/details.js",
    "js/ring/geometry.js",
    "js/ring/path.js",
    "js/ring/ring.js",
    "js/widgets.js",
];

/// Returns the content type and the content of the file at the URL path `path`.
pub fn find(path: &str) -> Option<(&'static str, &'static [u8])> {
    let wanted = if path == "/" { "index.html" } else { path.strip_prefix('/')? };
    let (name, content) = ASSETS.iter().find(|(name, _)| *name == wanted)?;
    let content_type = match name.rsplit('.').next()? {
        "html" => "text/html; charset=utf-8",
        "css" => "text/css; charset=utf-8",
        "js" => "text/javascript; charset=utf-8",
        "svg" => "image/svg+xml",
        _ => "application/octet-stream",
    };
    Some((content_type, content))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::path::Path;

    #[test]
    fn every_file_of_the_page_is_embedded() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("page");
        let mut paths = vec![root.clone()];
        while let Some(path) = paths.pop() {
            if path.is_dir() {
                paths.extend(path.read_dir().unwrap().map(|entry| entry.unwrap().path()));
            } else if path.extension().is_some_and(|kind| ["html", "css", "js", "svg"].iter().any(|k| kind == *k)) {
                let url = format!("/{}", path.strip_prefix(&root).unwrap().display());
                assert!(find(&url).is_some(), "add {url} to ASSETS");
            }
        }
        assert!(find("/").is_some() && find("/../Cargo.toml").is_none() && find("").is_none());
    }
}
