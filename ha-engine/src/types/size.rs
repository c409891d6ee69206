//! Formats sizes for messages.

/// Formats `bytes` in the largest unit in which the number is at least 10.
pub fn size(bytes: u64) -> String {
    let units = [(40, "TiB"), (30, "GiB"), (20, "MiB"), (10, "KiB")];
    let (shift, unit) = units.into_iter().find(|(shift, _)| bytes >> shift >= 10).unwrap_or((0, "bytes"));
    format!("{} {unit}", bytes >> shift)
}
