//! The handles of eventual keyspaces.

use std::convert::identity;

use pyo3::prelude::*;
use ringkv::Bytes;
use ringkv::blocking::{Blocking, Client};
use ringkv::eventual::{self, Context, Versioned};
use ringkv::internal::binding::Begin;

use crate::arguments::{Key, MaybeTime, Range, Value, invalid};
use crate::call::{Call, none};
use crate::client::with;
use crate::streams::{Scan, ScanOptions};

/// R, W, and whether only replicas count toward W.
pub type Quorums = (Option<u8>, Option<u8>, bool);

/// Defines the class for the Rust handle `$name`, which the client's method `$open` returns.
macro_rules! handle {
    ($name:ident, $open:ident) => {
        #[pyclass(frozen)]
        pub struct $name {
            client: Client,
            handle: eventual::$name<Blocking>,
        }

        impl $name {
            pub fn open(client: &Client, name: &str, (r, w, is_strict): Quorums) -> Call {
                let owner = client.clone();
                Call::new(client, client.$open(name).begin(None), move |handle| {
                    let handle = with(handle, r, |handle, r| handle.r(r));
                    let handle = with(handle, w, |handle, w| handle.w(w));
                    $name { client: owner, handle: if is_strict { handle.strict() } else { handle } }
                })
            }
        }
    };
}

handle!(Lww, lww);
handle!(Set, set);
handle!(Counter, counter);
handle!(Siblings, siblings);

/// Returns the [`Call`] of a request, such as `get(key)`, on the handle of `$this`. A request borrows its handle, so
/// the future owns a clone of the handle, and builds the request at its first poll.
macro_rules! call {
    ($this:ident, $($method:ident $arguments:tt).+, $timeout:ident, $convert:expr) => {{
        let handle = $this.handle.clone();
        Call::new(&$this.client, async move { handle$(.$method $arguments)+.begin($timeout.0).await }, $convert)
    }};
}

fn versioned_fields(found: Versioned) -> (Vec<Bytes>, String) {
    (found.values, found.context.to_string())
}

#[pymethods]
impl Lww {
    fn get(&self, key: Key, timeout: MaybeTime) -> Call {
        call!(self, get(key), timeout, identity)
    }

    fn put(&self, key: Key, value: Value, ttl: MaybeTime, timeout: MaybeTime) -> Call {
        call!(self, put(key, value).ttl(ttl.0), timeout, none)
    }

    fn delete(&self, key: Key, timeout: MaybeTime) -> Call {
        call!(self, delete(key), timeout, none)
    }

    fn ttl(&self, key: Key, timeout: MaybeTime) -> Call {
        call!(self, ttl(key), timeout, ringkv::Ttl::remaining)
    }

    fn delete_many(&self, keys: Vec<Key>, timeout: MaybeTime) -> Call {
        Call::batch(&self.client, self.handle.delete_many(keys).begin(timeout.0), none)
    }

    fn get_many(&self, keys: Vec<Key>, timeout: MaybeTime) -> Call {
        Call::batch(&self.client, self.handle.get_many(keys).begin(timeout.0), identity)
    }

    fn put_many(&self, items: Vec<(Key, Value)>, ttl: MaybeTime, timeout: MaybeTime) -> Call {
        Call::batch(&self.client, self.handle.put_many(items).ttl(ttl.0).begin(timeout.0), none)
    }

    fn scan(&self, range: Range, options: ScanOptions) -> Scan {
        Scan::new(&self.client, self.handle.scan(range.0), options)
    }
}

#[pymethods]
impl Set {
    fn members(&self, key: Key, timeout: MaybeTime) -> Call {
        call!(self, members(key), timeout, |found| found.values)
    }

    fn add(&self, key: Key, element: Value, timeout: MaybeTime) -> Call {
        call!(self, add(key, element), timeout, none)
    }

    fn discard(&self, key: Key, element: Value, timeout: MaybeTime) -> Call {
        call!(self, discard(key, element), timeout, identity)
    }

    fn delete(&self, key: Key, timeout: MaybeTime) -> Call {
        let delete = self.handle.delete_many([key]).begin(timeout.0);
        Call::new(&self.client, async move { Ok(delete.await?) }, none)
    }

    fn scan(&self, range: Range, options: ScanOptions) -> Scan {
        Scan::new(&self.client, self.handle.scan(range.0), options)
    }
}

#[pymethods]
impl Counter {
    fn get(&self, key: Key, timeout: MaybeTime) -> Call {
        call!(self, get(key), timeout, identity)
    }

    fn add(&self, key: Key, amount: i64, timeout: MaybeTime) -> Call {
        call!(self, add(key, amount), timeout, none)
    }

    fn scan(&self, range: Range, options: ScanOptions) -> Scan {
        Scan::new(&self.client, self.handle.scan(range.0), options)
    }
}

#[pymethods]
impl Siblings {
    fn get(&self, key: Key, timeout: MaybeTime) -> Call {
        call!(self, get(key), timeout, versioned_fields)
    }

    fn put(&self, key: Key, value: Value, context: Option<&str>, timeout: MaybeTime) -> PyResult<Call> {
        let context = context.map_or(Ok(Context::none()), str::parse).map_err(invalid)?;
        Ok(call!(self, put(key, value, &context), timeout, none))
    }

    fn delete(&self, key: Key, context: &str, timeout: MaybeTime) -> PyResult<Call> {
        let context = context.parse().map_err(invalid)?;
        Ok(call!(self, delete(key, &context), timeout, none))
    }

    fn scan(&self, range: Range, options: ScanOptions) -> Scan {
        Scan::new(&self.client, self.handle.scan(range.0), options)
    }
}
