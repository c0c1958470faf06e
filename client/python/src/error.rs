//! Turns the client's errors into the exceptions of `ringkv._errors`.

use pyo3::IntoPyObjectExt;
use pyo3::prelude::*;
use ringkv::{BatchError, Error};

/// Returns the exception for `error`.
pub fn exception(py: Python<'_>, error: impl Into<Error>) -> PyErr {
    let error = error.into();
    let kind = format!("{:?}", error.kind());
    let outcome = format!("{:?}", error.outcome());
    let advice = format!("{:?}", error.advice());
    let current_version = error.failed_condition().and_then(|failed| failed.current_version);
    let arguments = (kind, error.to_string(), outcome, advice, current_version);
    let created = py.import("ringkv._errors").and_then(|errors| errors.call_method1("create", arguments));
    created.map_or_else(|failure| failure, PyErr::from_value)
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
