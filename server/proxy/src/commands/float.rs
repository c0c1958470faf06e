//! The arithmetic of `INCRBYFLOAT`: x87 extended precision, in software.
//!
//! Redis adds two `long double`s, which have 64-bit significands on x86-64, and stores the sum with 17 decimals. `f64`
//! would store other digits, such as 0.30000000000000004 for 0.1 + 0.2.

const NOT_A_FLOAT: &str = "ERR value is not a valid float";
const NOT_FINITE: &str = "ERR increment would produce NaN or Infinity";
/// Redis refuses numbers of this length.
const TEXT_BYTES_LIMIT: usize = 5 << 10;
/// The exponents of the numbers that are neither infinite nor rounded to 0, for a significand with its top bit set.
const EXPONENTS: std::ops::RangeInclusive<i32> = -16_509..=16_320;
const DECIMALS_SCALE: u128 = 10u128.pow(17);

/// Adds two decimal numbers, and returns the sum in Redis' format: without an exponent or trailing zeros.
///
/// # Errors
/// Redis' error text, if an operand is not a number or the sum is not finite.
pub fn add(left: &[u8], right: &[u8]) -> Result<String, &'static str> {
    let left = parse(left).ok_or(NOT_A_FLOAT)?;
    let right = parse(right).ok_or(NOT_A_FLOAT)?;
    let sum = left.plus(right);
    if [left, right, sum].iter().all(|number| number.exponent <= *EXPONENTS.end()) {
        Ok(sum.format())
    } else {
        Err(NOT_FINITE)
    }
}

/// The number ±`significand` × 2^`exponent`. The significand is 0 or has its top bit set.
#[derive(Clone, Copy)]
struct Extended {
    is_negative: bool,
    significand: u64,
    exponent: i32,
}

const ZERO: Extended = Extended { is_negative: false, significand: 0, exponent: -(1 << 20) };
const INFINITY: Extended = Extended { is_negative: false, significand: 1 << 63, exponent: 1 << 20 };

fn split_sign(text: &str) -> (bool, &str) {
    (text.starts_with('-'), text.trim_prefix(['-', '+']))
}

fn parse(text: &[u8]) -> Option<Extended> {
    let (is_negative, text) = split_sign(std::str::from_utf8(text).ok().filter(|_| text.len() < TEXT_BYTES_LIMIT)?);
    if text.eq_ignore_ascii_case("inf") || text.eq_ignore_ascii_case("infinity") {
        return Some(INFINITY);
    }
    let (digits, power) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
    let (whole, fraction) = digits.split_once('.').unwrap_or((digits, ""));
    let mut number = Natural::default();
    let power = power.parse::<i32>().ok()?.checked_sub(fraction.len() as i32)?;
    for digit in whole.chars().chain(fraction.chars()) {
        number.multiply_add(10, digit.to_digit(10)?.into());
    }
    if number.0.is_empty() {
        return (whole.len() + fraction.len() > 0).then_some(ZERO);
    }
    // No text is long enough to bring a larger power back into the range.
    let steps = Some(power.unsigned_abs()).filter(|steps| *steps < 3 * TEXT_BYTES_LIMIT as u32)?;
    let factors = (0..steps).step_by(19).map(|done| 10u64.pow((steps - done).min(19)));
    // Limbs of zeros keep more than 64 bits in the quotient: a factor of 10 takes less than 4 bits.
    let padding = 2 + if power < 0 { steps as usize / 16 + 1 } else { 0 };
    number.0.splice(..0, std::iter::repeat_n(0, padding));
    let mut is_inexact = false;
    for factor in factors {
        match power {
            0.. => number.multiply_add(factor, 0),
            _ => is_inexact |= number.divide(factor) != 0,
        }
    }
    let (lower, [low, high]) = number.0.split_last_chunk()?;
    let shift = high.leading_zeros();
    is_inexact |= lower.iter().any(|limb| *limb != 0);
    let top = (u128::from(*high) << 64 | u128::from(*low)) << shift | u128::from(is_inexact);
    let exponent = 64 * (lower.len() as i32 - padding as i32) - shift as i32;
    Some(Extended::rounded(is_negative, top, exponent)).filter(|number| EXPONENTS.contains(&number.exponent))
}

/// Divides `number` by 2^`bits`, and rounds to the nearest integer, with ties to even.
fn shift_rounded(number: u128, bits: u32) -> u128 {
    let Some(quotient) = number.checked_shr(bits) else { return 0 };
    let remainder = number - (quotient << bits);
    let half = 1 << bits >> 1;
    quotient + u128::from(bits > 0 && (remainder > half || (remainder == half && quotient % 2 == 1)))
}

impl Extended {
    /// Returns the number that is nearest to ±`wide` × 2^`exponent`.
    fn rounded(is_negative: bool, wide: u128, exponent: i32) -> Extended {
        if wide == 0 {
            return ZERO;
        }
        let shift = wide.leading_zeros();
        let significand = shift_rounded(wide << shift, 64);
        let exponent = exponent + 64 - shift as i32;
        match u64::try_from(significand) {
            Ok(significand) => Extended { is_negative, significand, exponent },
            Err(_) => Extended { is_negative, significand: 1 << 63, exponent: exponent + 1 },
        }
    }

    fn plus(self, other: Extended) -> Extended {
        let is_larger = (self.exponent, self.significand) >= (other.exponent, other.significand);
        let (large, small) = if is_larger { (self, other) } else { (other, self) };
        let [wide, unaligned] = [large, small].map(|number| u128::from(number.significand) << 63);
        let distance = large.exponent.abs_diff(small.exponent).min(127);
        // The lowest bit stands for all bits that the shift drops.
        let aligned = unaligned >> distance | u128::from(unaligned.trailing_zeros() < distance);
        let sum = if large.is_negative == small.is_negative { wide + aligned } else { wide - aligned };
        Extended::rounded(large.is_negative, sum, large.exponent - 63)
    }

    fn format(self) -> String {
        let bits = self.exponent.unsigned_abs();
        let digits = if self.exponent < 0 {
            let scaled = shift_rounded(u128::from(self.significand) * DECIMALS_SCALE, bits);
            let text = format!("{}.{:017}", scaled / DECIMALS_SCALE, scaled % DECIMALS_SCALE);
            text.trim_end_matches('0').trim_end_matches('.').to_owned()
        } else {
            let mut number = Natural(vec![0; bits as usize / 64]);
            number.0.push(self.significand);
            number.multiply_add(1 << (bits % 64), 0);
            let groups = std::iter::from_fn(|| (!number.0.is_empty()).then(|| number.divide(10u64.pow(19))));
            let text: String = groups.collect::<Vec<_>>().iter().rev().map(|group| format!("{group:019}")).collect();
            text.trim_start_matches('0').to_owned()
        };
        if self.is_negative && digits != "0" { format!("-{digits}") } else { digits }
    }
}

/// A natural number in base 2^64, with the lowest limb first. The highest limb is not 0.
#[derive(Default)]
struct Natural(Vec<u64>);

impl Natural {
    fn multiply_add(&mut self, factor: u64, mut carry: u64) {
        for limb in &mut self.0 {
            let wide = u128::from(*limb) * u128::from(factor) + u128::from(carry);
            *limb = wide as u64;
            carry = (wide >> 64) as u64;
        }
        self.0.extend((carry != 0).then_some(carry));
    }

    /// Divides in place, and returns the remainder.
    fn divide(&mut self, divisor: u64) -> u64 {
        let mut remainder = 0;
        for limb in self.0.iter_mut().rev() {
            let wide = u128::from(remainder) << 64 | u128::from(*limb);
            *limb = (wide / u128::from(divisor)) as u64;
            remainder = (wide % u128::from(divisor)) as u64;
        }
        self.0.pop_if(|limb| *limb == 0);
        remainder
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sums_have_the_digits_of_redis() {
        for (left, right, sum) in [
            ("0.1", "0.2", Ok("0.3")),
            ("10.50", "0.1", Ok("10.6")),
            ("5.0e3", "2.0e2", Ok("5200")),
            ("1000.1", "0.1", Ok("1000.19999999999999996")),
            ("1", "-1", Ok("0")),
            ("0", "-1e-30", Ok("0")),
            ("1", "inf", Err(NOT_FINITE)),
            ("1e4932", "1e4932", Err(NOT_FINITE)),
            ("1", "1e5000", Err(NOT_A_FLOAT)),
            ("1", "1e-2147483648", Err(NOT_A_FLOAT)),
            (".", "1", Err(NOT_A_FLOAT)),
        ] {
            assert_eq!(add(left.as_bytes(), right.as_bytes()), sum.map(str::to_owned), "{left} + {right}");
        }
    }
}
