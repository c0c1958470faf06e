//! The files of the page, embedded in the binary.

macro_rules! asset {
    ($name:literal) => {
        ($name, include_bytes!(concat!("../../../page/", $name)))
    };
}

/// The name and content of every file in `tools/kvctl/page`.
const ASSETS: &[(&str, &[u8])] = &[
    asset!("css/base.css"),
    asset!("css/controls.css"),
    asset!("css/layout.css"),
    asset!("css/panels.css"),
    asset!("css/ring.css"),
    asset!("icon.svg"),
    asset!("index.html"),
    asset!("js/api.js"),
    asset!("js/app.js"),
    asset!("js/dom.js"),
    asset!("js/format.js"),
    asset!("js/main.js"),
    asset!("js/model.js"),
    asset!("js/panels/charts.js"),
    asset!("js/panels/console.js"),
    asset!("js/panels/lists.js"),
    asset!("js/panels/network.js"),
    asset!("js/panels/nodes.js"),
    asset!("js/panels/racks.js"),
    asset!("js/panels/result.js"),
    asset!("js/panels/scenarios.js"),
    asset!("js/panels/shards.js"),
    asset!("js/panels/summary.js"),
    asset!("js/ring/bands.js"),
    asset!("js/ring/details.js"),
    asset!("js/ring/geometry.js"),
    asset!("js/ring/path.js"),
    asset!("js/ring/ring.js"),
    asset!("js/widgets.js"),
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
