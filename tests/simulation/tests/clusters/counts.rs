//! The counts that show how a cluster scales, and their targets: see `krita_simulation::counts`. `KRITA_LONG=1` selects
//! large clusters, and `KRITA_SIZES=3x16,12x4` any others. `cargo xtask counts` runs this test and prints its table.

use krita_simulation::counts::{self, Size, Table};
use krita_simulation::scale;
use krita_tests::seeds;

/// The sizes of the ordinary suite: one with several cores, and one with more nodes than a shard has replicas.
const SMALL: &str = "3x1,3x4,5x2";

const LARGE: &str = "3x1,3x16,3x48,3x64,50x16";

#[test]
fn clusters_meet_the_scaling_targets() {
    let default = if seeds::environment("KRITA_LONG").is_some() { LARGE } else { SMALL };
    let sizes = seeds::environment("KRITA_SIZES").unwrap_or_else(|| default.to_owned());
    let parse = |size: &str| size.parse().unwrap_or_else(|error| panic!("{error}"));
    let sizes: Vec<Size> = sizes.split(',').map(parse).collect();
    for seed in seeds::chosen(1..2) {
        let table = Table::new(&sizes, |size| {
            eprintln!("measuring {size}");
            scale::logged(|| counts::measure(seed, size))
        });
        println!("\n{table}");
        let misses = table.misses();
        assert!(misses.is_empty(), "seed {seed} misses these targets:\n{}", misses.join("\n"));
    }
}

#[test]
fn size_is_parsed_as_nodes_and_cores() {
    assert_eq!("50x16".parse(), Ok(Size { nodes: 50, cores: 16 }));
    for wrong in ["", "3", "3x", "0x1", "3x0", "3x1025", "3x1x1", "3 x 1"] {
        assert!(wrong.parse::<Size>().is_err(), "{wrong}");
    }
}
