//! Converts velod's metrics to the text format of Prometheus, with base units.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use super::help;

/// The parts of a histogram, which belong to one family.
const HISTOGRAM_SUFFIXES: [&str; 3] = ["_bucket", "_sum", "_count"];

/// The samples of one metric family.
struct Family<'a> {
    kind: &'a str,
    samples: Vec<(String, f64)>,
}

/// Writes each family with its help text and type. `kind` is the type of all except histograms.
pub(super) fn write(text: &mut String, kind: &str, samples: &[(String, u64)]) {
    let mut families: BTreeMap<String, Family<'_>> = BTreeMap::new();
    for (name, value) in samples {
        let (name, value) = in_base_units(name, *value);
        let base_name = name.split('{').next().unwrap_or(&name);
        let histogram = HISTOGRAM_SUFFIXES.iter().find_map(|part| base_name.strip_suffix(part));
        let (family, kind) = histogram.map_or((base_name, kind), |family| (family, "histogram"));
        let family = families.entry(family.to_owned());
        family.or_insert_with(|| Family { kind, samples: Vec::new() }).samples.push((name, value));
    }
    for (name, Family { kind, samples }) in families {
        let _ = writeln!(text, "# HELP velo_{name} {}\n# TYPE velo_{name} {kind}", help::for_family(&name));
        for (name, value) in samples {
            let _ = writeln!(text, "velo_{name} {value}");
        }
    }
}

/// Converts times to seconds, and loss to a ratio. The buckets and counts of histograms keep their values.
fn in_base_units(name: &str, value: u64) -> (String, f64) {
    let is_count = name.contains("_bucket{") || name.ends_with("_count");
    let family = name.split('{').next().unwrap_or(name);
    for (unit, base_unit, divisor) in [
        ("_microseconds", "_seconds", 1e6),
        ("_milliseconds", "_seconds", 1e3),
        ("_loss_ppm", "_loss_ratio", 1e6),
    ] {
        if family.contains(unit) {
            let value = if is_count { value as f64 } else { value as f64 / divisor };
            return (name.replacen(unit, base_unit, 1), value);
        }
    }
    (name.to_owned(), value as f64)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn render(kind: &str, samples: &[(&str, u64)]) -> String {
        let samples: Vec<_> = samples.iter().map(|(name, value)| ((*name).to_owned(), *value)).collect();
        let mut text = String::new();
        write(&mut text, kind, &samples);
        text
    }

    #[test]
    fn samples_are_grouped_by_family() {
        let text = render(
            "counter",
            &[("a_total{x=\"1\"}", 1), ("b_total", u64::from(u32::MAX) * 9), ("a_total{x=\"2\"}", 3)],
        );
        let expected = "# HELP velo_a_total a\n# TYPE velo_a_total counter\nvelo_a_total{x=\"1\"} 1\nvelo_a_total{x=\"2\"} 3\n\
                        # HELP velo_b_total b\n# TYPE velo_b_total counter\nvelo_b_total 38654705655\n";
        assert_eq!(text, expected);
    }

    #[test]
    fn converts_times_to_seconds_and_groups_histograms() {
        let samples = [
            ("w_idle_microseconds_total{worker=\"0\"}", 1_500_000),
            ("d_milliseconds_bucket{le=\"1\"}", 2),
            ("d_milliseconds_sum", 2_500),
            ("d_milliseconds_count", 2),
        ];
        let text = render("counter", &samples);
        assert!(text.contains("# TYPE velo_d_seconds histogram\nvelo_d_seconds_bucket{le=\"1\"} 2\nvelo_d_seconds_sum 2.5\nvelo_d_seconds_count 2\n"), "{text}");
        assert!(
            text.contains(
                "# TYPE velo_w_idle_seconds_total counter\nvelo_w_idle_seconds_total{worker=\"0\"} 1.5\n"
            ),
            "{text}"
        );
    }
}
