//! Runs one seed from start to end, and records or prints its actions.

use super::action::Action;
use super::generator::{self, MILLISECOND, Theme};
use super::recovery;
use super::setup::Setup;
use super::summary::Summary;
use super::trace::{Trace, format_setup};
use super::violation::{Checked, Property, Violation, catching};
use super::world::World;

/// A seed, with the length and the theme of its run.
#[derive(Clone, Copy, Debug)]
pub struct Run {
    pub seed: u64,
    /// The number of actions, not counting those that only advance time.
    pub steps: u64,
    /// The mix of faults. With `None`, the seed chooses one.
    pub theme: Option<Theme>,
}

/// A run that violated a property: its cluster, and its actions up to the violation. For
/// [`Property::Recovers`], the actions end with the faults, and a replay runs the recovery after
/// them.
#[derive(Clone, Debug)]
pub struct Recording {
    pub setup: Setup,
    pub actions: Vec<Action>,
    pub violation: Violation,
    pub seed: u64,
}

impl Run {
    /// Runs the seed.
    ///
    /// # Errors
    /// The first property that was violated.
    pub fn run(self) -> Checked<Summary> {
        catching(|| self.drive(|_| {}, |_| {}))
    }

    /// Runs the seed once more, and records everything. Returns `None` if no property is violated.
    pub fn record(self) -> Option<Recording> {
        let mut actions = Vec::new();
        let mut count = None;
        let result = catching(|| {
            let recorded = std::cell::RefCell::new((&mut actions, &mut count));
            self.drive(
                |action| recorded.borrow_mut().0.push(action.clone()),
                |()| {
                    let mut recorded = recorded.borrow_mut();
                    *recorded.1 = Some(recorded.0.len());
                },
            )
        });
        let violation = result.err()?;
        if violation.property == Property::Recovers {
            actions.truncate(count.unwrap_or(actions.len()));
        }
        let (setup, _) = generator::begin(self.seed, self.theme);
        Some(Recording { setup, actions, violation, seed: self.seed })
    }

    /// Runs the seed once more as a trace. `print` gets the line that bootstraps the cluster, then
    /// every action and its effects, until it returns `false`.
    pub fn follow(self, mut print: impl FnMut(&str, Option<&Action>, &str) -> bool) {
        let mut actions = Vec::new();
        let _ = catching(|| self.drive(|action| actions.push(action.clone()), |()| {}));
        let (setup, _) = generator::begin(self.seed, self.theme);
        let (mut trace, setup_line) = (Trace::of(&setup), format_setup(&setup));
        if !print(&setup_line, None, "") {
            return;
        }
        for action in &actions {
            let output = catching(|| trace.perform(action));
            let broken = output.is_err();
            let output = output.unwrap_or_else(|violation| format!("{violation}\n"));
            if !print(&setup_line, Some(action), &output) || broken {
                return;
            }
        }
    }

    fn drive(
        self,
        mut record: impl FnMut(&Action),
        faults_end: impl FnOnce(()),
    ) -> Checked<Summary> {
        let (setup, mut generator) = generator::begin(self.seed, self.theme);
        let mut world = World::new(&setup);
        let mut steps = 0;
        while steps < self.steps {
            let action = generator.next(&world);
            record(&action);
            steps += u64::from(!matches!(action, Action::Pass(_)));
            world.execute(&action)?;
            generator.observe(&mut world, &action);
        }
        faults_end(());
        let virtual_ms = world.now() / MILLISECOND;
        let took = recovery::recover(&mut world, &setup, self.seed, record)?;
        let mut summary = world.checks.summary;
        summary.runs = 1;
        summary.steps = steps;
        summary.virtual_ms = virtual_ms;
        summary.partitions = generator.partitions;
        summary.schemes = generator.schemes;
        summary.recoveries = 1;
        summary.worst_recovery_ms = took / MILLISECOND;
        summary.worst_seed = self.seed;
        Ok(summary)
    }
}
