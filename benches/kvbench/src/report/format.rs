//! Formats rounded numbers and Markdown tables.

/// The text of a cell without a value.
pub const ABSENT: &str = "-";

/// Formats a number with 3 significant digits: `0.00386`, `43.2` or `1.25 M`.
pub fn count(number: f64) -> String {
    with_unit(number, ["", " K", " M"])
}

/// Formats microseconds with 3 significant digits: `1.25 ms`.
pub fn time(us: f64) -> String {
    with_unit(us, [" µs", " ms", " s"])
}

fn with_unit(number: f64, [one, thousand, million]: [&str; 3]) -> String {
    // Rounding comes first, so that 999.9 gets the unit and the decimals of 1,000.
    let (number, unit) = match format!("{number:.2e}").parse().unwrap_or(number) {
        0.0 => return format!("0{one}"),
        rounded if !rounded.is_finite() => return ABSENT.to_owned(),
        rounded @ ..1e3 => (rounded, one),
        rounded @ ..1e6 => (rounded / 1e3, thousand),
        rounded => (rounded / 1e6, million),
    };
    let decimals = (2.0 - number.abs().log10().floor()) as usize;
    format!("{number:.decimals$}{unit}")
}

/// Returns a Markdown table under a heading, or `None` if it has no lines. Short lines are filled with [`ABSENT`].
pub fn table(title: &str, header: &[String], lines: impl Iterator<Item = Vec<String>>) -> Option<String> {
    let line = |mut cells: Vec<String>| {
        cells.resize(header.len(), ABSENT.to_owned());
        format!("| {} |\n", cells.join(" | "))
    };
    let body: String = lines.map(line).collect();
    let rule = "|---".repeat(header.len());
    (!body.is_empty()).then(|| format!("### {title}\n\n{}{rule}|\n{body}", line(header.to_vec())))
}

/// Returns the items without repetitions, in the order in which they first occur.
pub fn distinct<T: PartialEq>(items: impl Iterator<Item = T>) -> Vec<T> {
    let mut all = Vec::new();
    for item in items {
        if !all.contains(&item) {
            all.push(item);
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_have_three_significant_digits() {
        let shown = [0.0, 0.003_861, 0.999_9, 43.21, 999.4, 252_345.0, 999_600.0, f64::INFINITY].map(count);
        assert_eq!(shown, ["0", "0.00386", "1.00", "43.2", "999", "252 K", "1.00 M", "-"]);
    }
}
