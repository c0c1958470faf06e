//! Turns the client's errors into the exceptions of `ringkv._errors`.

use std::fmt::Debug;

use pyo3::IntoPyObjectExt;
use pyo3::prelude::*;
use pyo3::sync::PyOnceLock;
use pyo3::types::PyDict;
use ringkv::{BatchError, Error};

/// Returns the exception for `error`.
pub fn exception(py: Python<'_>, error: impl Into<Error>) -> PyErr {
    create(py, &error.into()).map_or_else(|failure| failure, PyErr::from_value)
}

fn create<'py>(py: Python<'py>, error: &Error) -> PyResult<Bound<'py, PyAny>> {
    static BY_RUST_NAME: PyOnceLock<Py<PyDict>> = PyOnceLock::new();
    let by_rust_name = BY_RUST_NAME.import(py, "ringkv._errors", "BY_RUST_NAME")?.as_any();
    let counterpart = |variant: &dyn Debug| by_rust_name.get_item(format!("{variant:?}"));
    let raised = counterpart(&error.kind())?.call1((error.to_string(),))?;
    raised.setattr("completed_keys", error.completed_keys())?;
    raised.setattr("outcome", counterpart(&error.outcome())?)?;
    raised.setattr("advice", counterpart(&error.advice())?)?;
    if let Some(failed) = error.failed_condition() {
        raised.setattr("current_version", failed.current_version)?;
    }
    Ok(raised)
}

/// Returns the exception for a batch. Its `results` have the converted result or the exception of each key.
pub fn batch_exception<'py, T, U: IntoPyObject<'py>>(
    py: Python<'py>,
    failed: BatchError<T>,
    convert: fn(T) -> U,
) -> PyResult<PyErr> {
    let raised = exception(py, failed.error().clone());
    let results = failed.into_results().into_iter().map(|result| match result {
        Ok(value) => convert(value).into_py_any(py),
        Err(error) => exception(py, error).into_py_any(py),
    });
    raised.value(py).setattr("results", results.collect::<PyResult<Vec<_>>>()?)?;
    Ok(raised)
}
