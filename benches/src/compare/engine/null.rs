//! An engine that does no work, to measure the per-call overhead of the harness.
//!
//! It discards writes and returns the same entry for every read.

use super::{KvEngine, WriteCounters};
use crate::compare::trial::Trial;
use crate::data::{Key, present};
use anyhow::Result;
use std::hint::black_box;

struct Null {
    key: Key,
    value: Vec<u8>,
}

/// Creates the null engine. It uses no files.
pub fn open(trial: &Trial) -> Box<dyn KvEngine> {
    Box::new(Null { key: present(0), value: trial.values().borrowed(0).to_vec() })
}

impl KvEngine for Null {
    fn put(&mut self, key: &[u8], value: &[u8]) -> Result<()> {
        black_box((key, value));
        Ok(())
    }

    fn put_synced(&mut self, entries: &[(Key, &[u8])]) -> Result<()> {
        black_box(entries);
        Ok(())
    }

    fn get(&mut self, key: &[u8], on_value: &mut dyn FnMut(&[u8])) -> Result<()> {
        black_box(key);
        on_value(&self.value);
        Ok(())
    }

    fn scan(&mut self, from: &[u8], limit: usize, on_entry: &mut dyn FnMut(&[u8], &[u8])) -> Result<()> {
        black_box(from);
        (0..limit).for_each(|_| on_entry(&self.key, &self.value));
        Ok(())
    }

    fn flush(&mut self) -> Result<()> {
        Ok(())
    }

    fn close(self: Box<Self>) -> Result<WriteCounters> {
        Ok(WriteCounters::default())
    }

    fn stores_data(&self) -> bool {
        false
    }
}
