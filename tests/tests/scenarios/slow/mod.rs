//! Scenarios that need slow work to show a fault. They belong to the part `slow`, with the scenarios that have the label `slow`.

mod mode;
mod protection;
mod replay;
mod stops;
