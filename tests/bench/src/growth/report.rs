//! Prints the results as one table.

use super::{Args, LOADS, Results, Row, Stage};

/// Prints one line per workload and CPU count, with a group of columns for each stage.
pub(super) fn print(args: &Args, results: &Results) {
    let rows = &results.loads;
    let mut stages: Vec<Stage> = rows.iter().map(|row| row.stage).collect();
    stages.dedup();
    let headings = stages.iter().map(|stage| format!("{:>28}", title(*stage)));
    println!("{:<12}{}", "", headings.collect::<String>());
    let headings = format!("{:>10}{:>8}{:>10}", "p50 ms", "p99 ms", "CPU us/op");
    println!("{:<5} {:<6}{}  CPU, last / first", "cores", "load", headings.repeat(stages.len()));
    for cores in &args.cores {
        for load in LOADS {
            let of_line = |row: &&Row| (row.cores, &*row.load) == (*cores, load);
            let line: Vec<&Row> = rows.iter().filter(of_line).collect();
            // The run failed before it reached this workload.
            if line.is_empty() {
                continue;
            }
            let cells = line.iter().map(|row| {
                let figures = &row.figures;
                format!("{:>10.2}{:>8.2}{:>10.0}", figures.p50_ms, figures.p99_ms, figures.cpu_us_per_op)
            });
            let cells: String = cells.collect();
            let cpu = |row: Option<&&Row>| row.map_or(0.0, |row| row.figures.cpu_us_per_op);
            let growth = cpu(line.last()) / cpu(line.first());
            println!("{cores:<5} {load:<6}{cells}  {growth:.2}");
        }
    }
    println!(
        "first: look up the first key of a queue. take: one client repeatedly looks up and deletes that key; \
         latency covers the lookup, CPU time covers both."
    );
    for lookup in results.first_looks.iter().filter(|lookup| lookup.stage.deletions > 0) {
        println!(
            "{} cores: the first lookup after the deletions took {:.0} ms and \
             delayed a get of another key for {:.0} ms",
            lookup.cores, lookup.look.found_ms, lookup.look.others_wait_ms
        );
    }
}

fn title(stage: Stage) -> String {
    match stage.deletions {
        0 => format!("{} keys", stage.keys),
        deletions => format!("and {deletions} deletions"),
    }
}
