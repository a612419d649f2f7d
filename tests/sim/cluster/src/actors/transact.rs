//! Actors that run transactions, and the one that collects their garbage: see [`crate::transactions`].

use std::time::Duration;

use esker_client::TxnClient;
use esker_histories::{Role, Session, Workload};
use rand::RngExt as _;

use super::Client;
use crate::safe_points::{self, Careless, LIFE_TIME};

impl Client<'_> {
    fn session(&mut self) -> &mut Session {
        self.session.get_or_insert_with(|| {
            let history = self.work.env.transactions.clone();
            history.lock().gc_life_time = Some(LIFE_TIME);
            history.lock().has_function = true;
            Session::new(TxnClient::new(self.client.clone()), history, self.rng.random())
        })
    }

    pub(super) async fn transact(&mut self, workload: Workload, pause_ms: u64) {
        let line = self.session().act(workload).await;
        self.trace(line);
        let pause = self.rng.random_range(0..=pause_ms);
        self.pause(pause).await;
    }

    pub(super) async fn play(&mut self, role: Role) {
        let lines = self.session().play(role).await;
        lines.lines().for_each(|line| self.trace(line));
    }

    pub(super) async fn collect(&mut self, pause_ms: u64) {
        let line = self.session().collect().await;
        self.trace(line);
        self.pause(pause_ms).await;
    }

    pub(super) async fn collect_carelessly(&mut self, pause_ms: u64) {
        let ahead = Duration::from_secs(self.rng.random_range(1..=3_600));
        let (client, env) = (TxnClient::new(self.client.clone()), &self.work.env);
        env.transactions.lock().gc_life_time = Some(LIFE_TIME);
        let careless = Careless { client, env };
        let acted = careless.act(self.pause(pause_ms), ahead).await;
        let audited = safe_points::audit(&careless.client, env, false).await;
        self.trace(format_args!("collects carelessly: {acted:?}; audit: {audited:?}"));
    }

    /// Sleeps for `ms`, or until the actor is told to stop.
    async fn pause(&self, ms: u64) {
        let mut stopped = self.work.stopped.clone();
        let _ =
            tokio::time::timeout(Duration::from_millis(ms), stopped.wait_for(|stop| *stop)).await;
    }
}
