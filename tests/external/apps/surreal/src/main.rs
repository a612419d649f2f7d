//! SurrealDB, and the fork of `tikv-client` that it brings, against a cluster that runs already.
//! `tests/external/apps/surreal.py` starts the cluster, and this program once for each step.
//!
//!     esker-surreal PLACEMENT client|statements|concurrent|reread

mod client;
mod database;

/// SurrealDB recurses deeply, and is compiled without optimisation here.
const STACK_BYTES: usize = 64 << 20;

fn main() {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [placement, step] = <[String; 2]>::try_from(arguments).expect("PLACEMENT and a step");
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    let runtime = builder.enable_all().thread_stack_size(STACK_BYTES).build().expect("a runtime");
    let step = runtime.spawn(async move {
        match step.as_str() {
            "client" => client::run(&placement).await,
            "statements" => database::statements(&placement).await,
            "concurrent" => database::concurrent(&placement).await,
            "reread" => database::reread(&placement).await,
            _ => panic!("there is no step `{step}`"),
        }
    });
    runtime.block_on(step).expect("the step succeeds");
}
