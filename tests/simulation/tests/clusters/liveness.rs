//! Faults that do not end: see `krita_simulation::liveness` for what is checked.

use krita_simulation::{Counts, liveness};
use krita_tests::seeds;

#[test]
fn every_request_completes_under_a_lasting_fault() {
    // 153: a coordinator's cached leader is a hung core. 230: the slow node leads nothing. 537: a split needs a node.
    // 715: a node with a hung disk has an outdated map. 731: its observers become idle.
    // 216: a split gives the slow core its first leadership. 635: a core loses and regains its second accuser.
    // 741: a view retains many segments. 22: a move takes a leader's replica, and the slow node is a voter.
    // 121: core 1 hangs, and core 0 must report it. Only one seed in 64 has that fault.
    // The first four, which the ordinary suite runs, have each of the hung cores, a hung disk and a slow network.
    let regressions = seeds::sample([153, 121, 715, 230, 22, 216, 537, 635, 731, 741], 4);
    let seeds = seeds::chosen(seeds::sample(0..liveness::KINDS.len() as u64, 1).chain(regressions));
    let runs = seeds::all(&seeds, ("liveness::every", "KRITA_SEED"), |seed| {
        liveness::run(*seed, seeds::one().is_some())
    });
    println!("{} seeds: {}", seeds.len(), runs.into_iter().sum::<Counts>());
}
