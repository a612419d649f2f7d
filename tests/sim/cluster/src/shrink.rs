//! The shrinker, which reduces a failing run to the faults and actors that its violation needs.

use std::path::Path;

use crate::runner::{Job, Omissions, Report};

/// The most runs that are spent on shrinking one failure.
const MAX_ATTEMPTS: usize = 120;

/// Returns the smallest job that it finds to violate the same invariant, and that job's report.
pub fn shrink(
    program: &Path,
    job: Job,
    report: Report,
    mut progress: impl FnMut(usize),
) -> (Job, Report) {
    let Some((invariant, _)) = report.violation.clone() else { return (job, report) };
    let mut best = (job, report);
    let mut attempts = 0;
    let plan = best.0.whole_plan();
    let (faults, actors) = (plan.faults.len(), plan.actors.len());
    let mut attempt = |best: &mut (Job, Report), omissions: Omissions| -> bool {
        attempts += 1;
        progress(attempts);
        let job = Job { omissions, ..best.0.clone() };
        let Ok(report) = job.run(program) else { return false };
        let is_same = report.violation.as_ref().is_some_and(|(broken, _)| *broken == invariant);
        if is_same {
            *best = (job, report);
        }
        is_same
    };
    // Leave out large chunks first, then smaller ones. Repeat the last size while it still removes
    // something.
    let mut chunk = faults.max(1).div_ceil(2);
    let mut left = MAX_ATTEMPTS;
    loop {
        let mut found = false;
        let mut start = 0;
        while start < faults && left > 0 {
            let end = (start + chunk).min(faults);
            let mut omissions = best.0.omissions.clone();
            let before = omissions.faults.len();
            omissions.faults.extend(start..end);
            if omissions.faults.len() > before {
                left -= 1;
                found |= attempt(&mut best, omissions);
            }
            start = end;
        }
        if chunk == 1 {
            for actor in 0..actors {
                let mut omissions = best.0.omissions.clone();
                if left > 0 && omissions.actors.insert(actor) {
                    left -= 1;
                    found |= attempt(&mut best, omissions);
                }
            }
            if !found || left == 0 {
                return best;
            }
        }
        chunk = chunk.div_ceil(2);
    }
}
