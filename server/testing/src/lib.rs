//! Runs a ringkv cluster inside the tests of an application.
