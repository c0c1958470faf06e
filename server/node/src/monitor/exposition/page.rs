//! Writes metrics in the Prometheus text format 0.0.4, which every version of Prometheus and `promtool` reads.
//!
//! `prometheus-client` writes OpenMetrics, in which the `HELP` and `TYPE` lines of a counter lack its suffix `_total`.
//! In the text format they have it. A counter is therefore described under its full name, and its value is written
//! like that of a gauge, to which the library adds no suffix.

use prometheus_client::encoding::{DescriptorEncoder, EncodeGaugeValue, EncodeLabelSet, MetricEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use ringkv_shard::metrics::{BOUNDS_US, Histogram};
use std::fmt::Result;

/// The page being written. A metric whose name ends in `_total` is a counter.
pub struct Page<'a>(pub DescriptorEncoder<'a>);

fn type_of(name: &str) -> MetricType {
    if name.ends_with("_total") { MetricType::Counter } else { MetricType::Gauge }
}

impl Page<'_> {
    /// Writes a counter or a gauge without labels.
    pub fn value(&mut self, name: &str, help: &str, value: impl EncodeGaugeValue) -> Result {
        self.0.encode_descriptor(name, help, None, type_of(name))?.encode_gauge(&value)
    }

    /// Writes a counter or a gauge with one label. `values` has the label's value and the number for each series.
    pub fn family<'v>(
        &mut self,
        name: &str,
        help: &str,
        label: &str,
        values: impl IntoIterator<Item = (&'v str, impl EncodeGaugeValue)>,
    ) -> Result {
        self.series(name, help, values.into_iter().map(|(text, value)| ([(label, text)], value)))
    }

    /// Writes a counter or a gauge with any labels.
    pub fn series(
        &mut self,
        name: &str,
        help: &str,
        series: impl IntoIterator<Item = (impl EncodeLabelSet, impl EncodeGaugeValue)>,
    ) -> Result {
        let mut metric = self.0.encode_descriptor(name, help, None, type_of(name))?;
        series.into_iter().try_for_each(|(labels, value)| metric.encode_family(&labels)?.encode_gauge(&value))
    }

    /// Writes a histogram without labels, in seconds.
    pub fn histogram(&mut self, name: &str, help: &str, histogram: &Histogram) -> Result {
        encode(self.0.encode_descriptor(name, help, None, MetricType::Histogram)?, histogram)
    }

    /// Writes histograms with labels, in seconds.
    pub fn histograms<'h>(
        &mut self,
        name: &str,
        help: &str,
        series: impl IntoIterator<Item = (impl EncodeLabelSet, &'h Histogram)>,
    ) -> Result {
        let mut metric = self.0.encode_descriptor(name, help, None, MetricType::Histogram)?;
        series.into_iter().try_for_each(|(labels, histogram)| encode(metric.encode_family(&labels)?, histogram))
    }
}

fn encode(mut metric: MetricEncoder<'_>, histogram: &Histogram) -> Result {
    let bounds = BOUNDS_US.iter().map(|&bound_us| bound_us as f64 / 1e6).chain([f64::INFINITY]);
    let buckets: Vec<_> = bounds.zip(histogram.counts).collect();
    metric.encode_histogram::<NoLabelSet>(histogram.sum_us as f64 / 1e6, histogram.count(), &buckets, None)
}
