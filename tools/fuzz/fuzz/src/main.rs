//! The libFuzzer entry point. One binary contains all targets, so it is built only once. The environment variable
//! `DECODER` selects the target.
#![no_main]

use libfuzzer_sys::fuzz_target;
use std::sync::OnceLock;

static TARGET: OnceLock<ringkv_fuzz::Target> = OnceLock::new();

fuzz_target!(|bytes: &[u8]| {
    let target = TARGET.get_or_init(|| {
        let name = std::env::var("DECODER").expect("set DECODER to the name of a fuzz target");
        ringkv_fuzz::TARGETS.into_iter().find(|target| target.name == name).expect("DECODER is not a known target")
    });
    (target.run)(bytes);
});
