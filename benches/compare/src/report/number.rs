//! Human-readable number formatting.

/// Formats `number` with 3 significant digits (at most 3 decimals) and a `k` or `M` suffix.
pub fn format_short(number: f64) -> String {
    match number.abs() {
        n if n >= 999_500.0 => format!("{}M", digits(number / 1e6)),
        n if n >= 999.5 => format!("{}k", digits(number / 1e3)),
        _ => digits(number),
    }
}

/// Formats a ratio, for example `2.31x`.
pub fn format_ratio(ratio: f64) -> String {
    format!("{}x", digits(ratio))
}

fn digits(number: f64) -> String {
    // Round first, so that 0.9999 gets the same number of decimals as 1.
    let number: f64 = format!("{number:.2e}").parse().unwrap_or(number);
    let decimals = if number == 0.0 { 0 } else { 2 - number.abs().log10().floor() as i32 };
    let decimals = decimals.clamp(0, 3) as usize;
    format!("{number:.decimals$}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_have_three_significant_digits() {
        let shown =
            [0.0, 0.123_4, 5.678, 43.21, 999.4, 1000.0, 252_345.0, 999_600.0, 0.999_9, 1_420_000.0].map(format_short);
        assert_eq!(shown, ["0", "0.123", "5.68", "43.2", "999", "1.00k", "252k", "1.00M", "1.00", "1.42M"]);
        assert_eq!([format_ratio(0.5), format_ratio(2.314), format_ratio(120.0)], ["0.500x", "2.31x", "120x"]);
    }
}
