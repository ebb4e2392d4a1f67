//! The tables of a node level off within a year, except for entries that have a reason to stay.

use velo_tests::full;
use velo_tests::sim::year::{Month, Scenario, Table, Usage, run};

/// Allowed growth of a table from the third to the fourth quarter. Linear growth would give 1.4.
const TOLERANCE: f64 = 1.1;

fn scenario() -> Scenario {
    if full() {
        Scenario {
            seed: 1,
            nodes: 1000,
            fixed: 100,
            departures: 33,
            failures: 10,
            names: 1000,
            versions: 60,
            removals: 20,
            store: 40,
        }
    } else {
        Scenario {
            seed: 1,
            nodes: 30,
            fixed: 8,
            departures: 7,
            failures: 1,
            names: 40,
            versions: 4,
            removals: 2,
            store: 6,
        }
    }
}

/// Returns the reason why some entries of a table are permanent.
fn reason(table: Table) -> Option<&'static str> {
    match table {
        Table::Revocations | Table::Gossip => Some("a revoked node stays revoked"),
        Table::Names => Some("the writer of a name keeps its tombstone"),
        Table::Urls => Some("listings and the mappings of running members stay until the table is full"),
        Table::Members | Table::Directory | Table::Policies => None,
    }
}

/// Maximum heap bytes per entry for tables with hash maps. These double at random times, so two quarters
/// cannot be compared.
fn heap_limit(table: Table) -> Option<f64> {
    match table {
        Table::Gossip => Some(500.0),
        Table::Directory => Some(400.0),
        _ => None,
    }
}

fn print(months: &[Month]) {
    for table in months[0].keys() {
        let row = |label: &str, value: fn(&Usage) -> f64| {
            let values: String = months.iter().map(|month| format!("{:7.0}", value(&month[table]))).collect();
            println!("{:12}{label:10}{values}", format!("{table:?}"));
        };
        row("entries", |usage| usage.entries);
        row("permanent", |usage| usage.permanent);
        row("heap kB", |usage| usage.heap_bytes / 1e3);
        row("disk kB", |usage| usage.database_bytes / 1e3);
    }
}

#[test]
fn tables_level_off_or_grow_for_a_reason() {
    let scenario = scenario();
    let year = run(scenario);
    println!("{scenario:?}\n{:?}", year.events);
    print(&year.months);
    let events = year.events;
    assert!(events.arrivals > 12 * scenario.nodes && events.long_failures > 0, "{events:?}");
    assert!(
        events.revocations > 50 && events.removals > scenario.names && events.evictions > 0,
        "{events:?}"
    );

    for &table in year.months[0].keys() {
        let quarters = |value: fn(&Usage) -> f64| {
            [6, 9].map(|first| {
                year.months[first..first + 3].iter().map(|month| value(&month[&table]) / 3.0).sum::<f64>()
            })
        };
        let levels_off = |label: &str, value: fn(&Usage) -> f64, explained: f64| {
            let [third, fourth] = quarters(value);
            assert!(
                fourth <= TOLERANCE * explained * third,
                "{table:?}: {label} grow from {third:.0} to {fourth:.0}"
            );
        };
        let [third, fourth] = quarters(|usage| usage.entries);
        assert!(third > 0.0, "{table:?} is empty");
        levels_off("the entries without a reason to stay", |usage| usage.entries - usage.permanent, 1.0);
        // Bytes may grow as much as the entries.
        let more_entries = (fourth / third).max(1.0);
        levels_off("the bytes in the metadata database", |usage| usage.database_bytes, more_entries);
        let heap = quarters(|usage| usage.heap_bytes)[1] / fourth;
        match heap_limit(table) {
            Some(limit) => assert!(heap <= limit, "{table:?}: {heap:.0} bytes of heap for each entry"),
            None => levels_off("the bytes on the heap", |usage| usage.heap_bytes, more_entries),
        }
        assert_eq!(heap > 0.0, table != Table::Urls, "{table:?}: the heap is not measured");

        let [before, after] = quarters(|usage| usage.permanent);
        match reason(table) {
            Some(reason) => {
                println!("{table:?}: {:.1} more entries a month, because {reason}", (after - before) / 3.0)
            }
            None => assert_eq!(after, 0.0),
        }
    }
}
