//! Sets `cfg(in_workspace)` unless the package is built from its published form, which lacks the other manifests.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    println!("cargo::rustc-check-cfg=cfg(in_workspace)");
    if std::path::Path::new("../../tools/testbed").exists() {
        println!("cargo::rustc-cfg=in_workspace");
    }
}
