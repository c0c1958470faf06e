//! Axis scales: map values to positions and choose the ticks.

/// The range and the kind of an axis.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Scale {
    from: f64,
    to: f64,
    kind: Kind,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Kind {
    Linear,
    Logarithmic,
    /// A percentile scale on which 90%, 99%, 99.9% and so on are equally spaced.
    Nines,
}

/// A grid line with an optional label.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Tick {
    /// Position on the axis, 0 to 1.
    pub position: f64,
    /// Value to show as the label.
    pub label: Option<f64>,
}

/// Approximate number of intervals on a linear axis.
const STEPS: f64 = 6.0;

impl Scale {
    /// Returns a linear scale from 0 to a round number that covers all `values`.
    pub fn linear(values: impl Iterator<Item = f64>) -> Scale {
        let max = values.fold(f64::MIN_POSITIVE, f64::max);
        let step = step(max);
        Scale { from: 0.0, to: (max / step).ceil() * step, kind: Kind::Linear }
    }

    /// Returns a linear scale from 0 to exactly `to`.
    pub fn linear_to(to: f64) -> Scale {
        Scale { from: 0.0, to: to.max(f64::MIN_POSITIVE), kind: Kind::Linear }
    }

    /// Returns a logarithmic scale that covers all positive `values`. Each bound is 1, 2 or 5 times a power of 10.
    pub fn logarithmic(values: impl Iterator<Item = f64>) -> Scale {
        let positive = values.filter(|value| *value > 0.0 && value.is_finite());
        let (min, max) = positive.fold((f64::MAX, f64::MIN_POSITIVE), |(a, b), value| (a.min(value), b.max(value)));
        let (min, max) = if min > max { (1.0, 10.0) } else { (min, max) };
        let (from, to) = (round_down(min), round_up(max));
        let to = if to > from * 2.0 { to } else { from * 10.0 };
        Scale { from, to, kind: Kind::Logarithmic }
    }

    /// Returns a percentile scale with as many nines as `count` samples can resolve, at most 7.
    pub fn nines(count: u64) -> Scale {
        Scale { from: 0.0, to: (count.max(10) as f64).log10().ceil().min(7.0), kind: Kind::Nines }
    }

    /// Returns the position of `value`, clamped to between 0 and 1.
    pub fn position(&self, value: f64) -> f64 {
        let (from, to) = (self.from, self.to);
        let at = match self.kind {
            Kind::Linear => (value - from) / (to - from),
            Kind::Logarithmic => (value.max(from) / from).ln() / (to / from).ln(),
            Kind::Nines => -(1.0 - value).max(1e-9).log10() / to,
        };
        at.clamp(0.0, 1.0)
    }

    /// Returns the grid lines.
    pub fn ticks(&self) -> Vec<Tick> {
        let tick =
            |value: f64, is_named: bool| Tick { position: self.position(value), label: is_named.then_some(value) };
        match self.kind {
            Kind::Linear => {
                let step = step(self.to);
                let steps = (self.to / step + 1e-9) as u32;
                (0..=steps).map(|n| tick(f64::from(n) * step, true)).collect()
            }
            Kind::Logarithmic => {
                let decades = (self.to / self.from).log10();
                let first = self.from.log10().floor() as i32;
                let all = (first..first + decades.ceil() as i32 + 2).flat_map(|power| (1..10).map(move |n| (n, power)));
                let values = all.map(|(n, power)| (n, f64::from(n) * 10f64.powi(power)));
                let within = values.filter(|(_, value)| *value >= self.from * 0.999 && *value <= self.to * 1.001);
                let named = |n: i32| n == 1 || decades < 3.2 && (n == 2 || n == 5);
                within.map(|(n, value)| tick(value, named(n))).collect()
            }
            Kind::Nines => {
                let nines = (1..=self.to as i32).map(|nines| 1.0 - 10f64.powi(-nines));
                [0.0, 0.5].into_iter().chain(nines).map(|quantile| tick(quantile, true)).collect()
            }
        }
    }
}

/// Returns the tick interval: 1, 2 or 5 times a power of 10, such that about 6 intervals reach `max`.
fn step(max: f64) -> f64 {
    let min = max / STEPS;
    let power = 10f64.powf(min.log10().floor());
    [1.0, 2.0, 5.0, 10.0].map(|n| n * power).into_iter().find(|step| *step >= min * 0.999).unwrap_or(max)
}

const ROUND: [f64; 4] = [1.0, 2.0, 5.0, 10.0];

fn round_down(value: f64) -> f64 {
    let power = 10f64.powf(value.log10().floor());
    ROUND.map(|n| n * power).into_iter().rfind(|round| *round <= value).unwrap_or(power)
}

fn round_up(value: f64) -> f64 {
    let power = 10f64.powf(value.log10().floor());
    ROUND.map(|n| n * power).into_iter().find(|round| *round >= value).unwrap_or(power * 10.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn labels(scale: Scale) -> Vec<f64> {
        scale.ticks().into_iter().filter_map(|tick| tick.label).collect()
    }

    #[test]
    fn axes_have_round_bounds_that_cover_all_values() {
        let scale = Scale::linear([300.0, 743_000.0].into_iter());
        assert_eq!(labels(scale), [0.0, 200_000.0, 400_000.0, 600_000.0, 800_000.0]);
        assert_eq!((scale.position(0.0), scale.position(400_000.0), scale.position(800_000.0)), (0.0, 0.5, 1.0));
        let scale = Scale::logarithmic([130.0, 9_000.0].into_iter());
        assert_eq!(labels(scale), [100.0, 200.0, 500.0, 1_000.0, 2_000.0, 5_000.0, 10_000.0]);
        assert_eq!((scale.position(100.0), scale.position(10_000.0)), (0.0, 1.0));
        assert!((scale.position(1_000.0) - 0.5).abs() < 1e-9);
        assert_eq!(
            labels(Scale::logarithmic([2.0, 70_000.0].into_iter())),
            [10.0, 100.0, 1_000.0, 10_000.0, 100_000.0]
        );
    }

    #[test]
    fn nines_are_equally_spaced() {
        let scale = Scale::nines(9_000);
        assert_eq!(scale.position(0.0), 0.0);
        assert!((scale.position(0.99) - 0.5).abs() < 1e-9 && (scale.position(0.9999) - 1.0).abs() < 1e-9);
        assert_eq!(scale.position(1.0), 1.0);
        assert_eq!(scale.ticks().len(), 6, "expected ticks at 0%, 50%, and 1 to 4 nines");
    }

    #[test]
    fn empty_or_constant_data_still_has_labels() {
        assert!(!labels(Scale::linear(std::iter::empty())).is_empty());
        assert!(!labels(Scale::logarithmic(std::iter::empty())).is_empty());
        assert!(!labels(Scale::logarithmic([5.0, 5.0].into_iter())).is_empty());
    }
}
