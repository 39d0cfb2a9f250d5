//! The metrics of requests, by model, class and tenant.

use frontend::{Ended, Histogram, Record};
use prometheus_client::encoding::{EncodeMetric, MetricEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::Registry;
use protocol::prompt::PromptSources;
use std::collections::BTreeMap;

/// Most combinations of labels that name a tenant. Further tenants share one name. Models and classes are only
/// those that operators have set up.
const NAMED_MAX: usize = 128;
const OTHERS: &str = "(other)";

pub(crate) const SOURCES: [&str; 5] = ["gpu", "dram", "nvme", "peer", "computed"];

/// In the order of [`SOURCES`].
pub(crate) fn by_source(prompt: &PromptSources) -> [u64; 5] {
    [prompt.gpu, prompt.dram, prompt.nvme, prompt.peer, prompt.computed].map(u64::from)
}

#[derive(Clone, Default)]
struct Series {
    /// By [`Ended`].
    ends: [u64; Ended::ALL.len()],
    /// As in [`HISTOGRAMS`].
    times: [Histogram; 4],
    prompt: [u64; 5],
    output: u64,
    /// Missed and met.
    targets: [u64; 2],
}

const HISTOGRAMS: [(&str, &str); 4] = [
    ("ttft_seconds", "Time from a request's arrival to its first token"),
    ("itl_seconds", "Time between two tokens of an answer"),
    ("queue_seconds", "Time from a ready prompt until an engine took it"),
    ("request_duration_seconds", "Time from a request's arrival to its end, however it ended"),
];

type Labels = Vec<(&'static str, String)>;

/// By model, then class, then tenant.
#[derive(Clone, Default)]
pub(crate) struct Table(Vec<([String; 3], Series)>);

impl Table {
    fn series(&mut self, labels: [&str; 3]) -> &mut Series {
        let found =
            self.0.binary_search_by(|(own, _)| own.each_ref().map(String::as_str).cmp(&labels));
        let at = match found {
            Ok(at) => at,
            Err(_) if self.0.len() >= NAMED_MAX && !["", OTHERS].contains(&labels[2]) => {
                return self.series([labels[0], labels[1], OTHERS]);
            }
            Err(at) => {
                self.0.insert(at, (labels.map(String::from), Series::default()));
                at
            }
        };
        &mut self.0[at].1
    }

    pub(super) fn add(&mut self, record: &Record) {
        let series = self.series([
            &record.model,
            &record.class,
            record.tenant.as_ref().map_or("", |it| &it.0),
        ]);
        series.ends[record.ended.unwrap_or(Ended::Cancelled) as usize] += 1;
        let [ttft, itl, queue, duration] = &mut series.times;
        itl.add(&record.gaps);
        for (histogram, time) in
            [(ttft, record.ttft), (queue, record.queued()), (duration, record.duration)]
        {
            time.inspect(|time| histogram.observe(*time, 1));
        }
        series
            .prompt
            .iter_mut()
            .zip(by_source(&record.prompt))
            .for_each(|(sum, more)| *sum += more);
        series.output += u64::from(record.output);
        record.has_met_targets().inspect(|met| series.targets[usize::from(*met)] += 1);
    }

    pub(crate) fn register(mut self, registry: &mut Registry) {
        // The series of requests that have no labels is always there, so that each metric is.
        self.series([""; 3]);
        let labelled = |([model, class, tenant], series): ([String; 3], Series)| {
            (vec![("model", model), ("class", class), ("tenant", tenant)], series)
        };
        let all: Vec<_> = self.0.into_iter().map(labelled).collect();
        for (at, (name, help)) in HISTOGRAMS.into_iter().enumerate() {
            registry.register(
                name,
                help,
                Histograms(all.iter().map(|(labels, it)| (labels.clone(), it.times[at])).collect()),
            );
        }
        let mut counters = |name, help, label, values: &[&str], of: fn(&Series) -> &[u64]| {
            let family = Family::<Labels, Counter>::default();
            for (labels, series) in &all {
                for (at, count) in of(series).iter().enumerate() {
                    let own = values.get(at).map(|it| (label, (*it).to_owned()));
                    family
                        .get_or_create(&labels.iter().cloned().chain(own).collect())
                        .inc_by(*count);
                }
            }
            registry.register::<&str, &str>(name, help, family);
        };
        let help = "Requests for a model that entered here, each counted once at its end";
        counters("http_requests", help, "outcome", &Ended::ALL.map(Ended::name), |it| &it.ends);
        counters(
            "request_prompt_tokens",
            "Their prompt tokens, by where they were found",
            "source",
            &SOURCES,
            |it| &it.prompt,
        );
        counters("request_output_tokens", "Their generated tokens", "", &[], |it| {
            std::slice::from_ref(&it.output)
        });
        let help = "Those with a target for TTFT or ITL, by whether they met it";
        counters("slo_requests", help, "result", &["missed", "met"], |it| &it.targets);
    }
}

#[derive(Debug)]
struct Histograms(BTreeMap<Labels, Histogram>);

impl EncodeMetric for Histograms {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> std::fmt::Result {
        self.0.iter().try_for_each(|(labels, it)| {
            let buckets: Vec<_> = it.buckets().collect();
            encoder.encode_family(labels)?.encode_histogram::<NoLabelSet>(
                it.sum,
                it.count(),
                &buckets,
                None,
            )
        })
    }

    fn metric_type(&self) -> MetricType {
        MetricType::Histogram
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ten_thousand_tenants_make_a_bounded_number_of_series_and_names_stay_text() {
        let (mut table, mut registry, mut text) =
            (Table::default(), Registry::default(), String::new());
        for tenant in 0..10_000 {
            table.series(["a \"model\"\n", "default", &format!("t{tenant}")]).ends[0] += 1;
        }
        table.register(&mut registry);
        prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();
        assert!(text.lines().count() < 120 * (NAMED_MAX + 2));
        let others =
            r#"{model="a \"model\"\n",class="default",tenant="(other)",outcome="ok"} 9872"#;
        assert!(text.contains(others), "{}", &text[..2000]);
    }
}
