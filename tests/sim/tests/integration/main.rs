//! Simulated clusters under scripted and random faults.

mod availability;
mod backups;
mod cases;
mod found;
mod planned_stops;
mod proofs;
mod script;
mod seeds;
mod sites;
mod slow;
mod successors;
mod times;
mod wal_readers;
