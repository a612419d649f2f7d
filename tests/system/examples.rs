//! Runs the examples, which check their own results, and keeps the tutorial identical to its example.
//!
//! `released/` has the examples of release 0.2.0. They stand for programs that follow its manual.

#[path = "../../examples/embed.rs"]
mod embed;
#[path = "../../examples/index.rs"]
mod index;
#[path = "released/embed.rs"]
mod released_embed;
#[path = "released/index.rs"]
mod released_index;
#[path = "released/transfer.rs"]
mod released_transfer;
#[path = "../../examples/transfer.rs"]
mod transfer;
#[path = "../../examples/tutorial/main.rs"]
mod tutorial;

use crate::manual::read;

#[test]
fn the_tutorial_keeps_its_invariants_under_contention() {
    tutorial::main().expect("the example succeeds");
}

#[test]
fn the_short_examples_succeed() {
    for example in [embed::main, index::main, transfer::main] {
        example().expect("the example succeeds");
    }
}

#[test]
fn the_examples_of_the_last_release_succeed() {
    for example in [released_embed::main, released_index::main, released_transfer::main] {
        example().expect("the example succeeds");
    }
}

#[test]
fn the_snippets_of_the_tutorial_are_its_whole_example() {
    let (page, source) = (read("docs/tutorial.md"), read("examples/tutorial/hostel.rs"));
    let snippets = page.split("```").filter_map(|block| block.strip_prefix("rust\n"));
    let (_, code) = source.split_once("\n\n").expect("the file opens with a comment");
    assert_eq!(snippets.collect::<Vec<_>>().join("\n"), code);
}
