//! Esker's own client for transactions, and its commands, against real clusters.

mod blind_writes;
mod bugs;
mod cancellation;
mod commands;
mod counters;
mod deadlines;
mod faults;
mod gc;
mod keyspaces;
mod locked_reads;
mod methods;
mod mistakes;
mod pages;
mod profile;
mod run;
mod scans;
mod serializable;
mod sizes;
mod waits;
mod world;
