//! `quorate.reserve_file`: disk space that the agent reserves in case all volumes fill up.
//!
//! Only a primary's checkpoint frees WAL, and a promotion needs new WAL segments. The operator fixes whatever filled the volume and
//! restarts the agent, which then releases space. A running agent releases none, because the same cause would use it up. A restart releases
//! only half, in case the cause is not fixed yet. The agent reserves the space again once the volume has room.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use tokio::task::spawn_blocking;

/// Three WAL segments: two for the end of recovery and the new timeline, and one for everything else.
const ROOM_TO_PROMOTE: u64 = 48 << 20;
const MAX_HALF_SIZE: u64 = 1 << 30;

/// The sizes of the volume and of the reserve on it, in bytes.
#[derive(Clone, Copy, Debug)]
struct Space {
    total: u64,
    available: u64,
    reserved: u64,
}

impl Space {
    /// Measures the reserve `file` and its volume. Blocks.
    fn of(file: &File) -> io::Result<Self> {
        let volume = nix::sys::statvfs::fstatvfs(file)?;
        let bytes = |blocks| u64::try_from(u128::from(blocks) * u128::from(volume.fragment_size())).unwrap_or(u64::MAX);
        Ok(Self { total: bytes(volume.blocks()), available: bytes(volume.blocks_available()), reserved: file.metadata()?.len() })
    }

    fn half_size(self) -> u64 {
        (self.total / 200).clamp(ROOM_TO_PROMOTE, MAX_HALF_SIZE)
    }

    fn full_size(self) -> u64 {
        2 * self.half_size()
    }

    /// Returns the size of the reserve after the agent has started. Some network file systems report zero blocks, and never count as full.
    fn after_start(self) -> u64 {
        let is_full = self.total > 0 && self.available < ROOM_TO_PROMOTE;
        if is_full { self.reserved.saturating_sub(self.half_size()) } else { self.reserved }
    }

    /// Returns the size to which a running agent grows the reserve. It leaves more space free than a start releases, so a refill never
    /// undoes a release.
    fn after_refill(self) -> u64 {
        let missing = self.full_size().saturating_sub(self.reserved);
        let spare = self.available.saturating_sub(self.half_size() + ROOM_TO_PROMOTE);
        self.reserved + missing.min(spare)
    }
}

/// Releases half of the reserve if its volume is full. Call it before anything writes there. Logs the outcome.
pub(crate) async fn release_if_full(path: &Path) {
    let owned = path.to_owned();
    match spawn_blocking(move || release(&owned)).await.unwrap_or_else(|error| Err(error.into())) {
        Ok(None) => {}
        Ok(Some(space)) => tracing::warn!(
            "the volume is full: released {} MiB of the reserve {}, and {} MiB remain for another restart",
            (space.reserved - space.after_start()) >> 20,
            path.display(),
            space.after_start() >> 20
        ),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => tracing::warn!("cannot use the reserve {}: {error}; if the volume is full, delete that file", path.display()),
    }
}

/// Shrinks the reserve if the volume is full, and then returns the sizes from before the release. Blocks.
fn release(path: &Path) -> io::Result<Option<Space>> {
    let file = open(path, false)?;
    let space = Space::of(&file)?;
    if space.after_start() == space.reserved {
        return Ok(None);
    }
    file.set_len(space.after_start())?;
    file.sync_all()?;
    Ok(Some(space))
}

/// Grows the reserve as far as the volume has room. Returns whether it is complete.
pub(crate) async fn refill(path: &Path) -> io::Result<bool> {
    let path = path.to_owned();
    let grow = move || {
        let file = open(&path, true)?;
        let space = Space::of(&file)?;
        let size = space.after_refill();
        if size > space.reserved {
            nix::fcntl::posix_fallocate(&file, 0, size.try_into().map_err(io::Error::other)?)?;
            file.sync_all()?;
        }
        Ok(size >= space.full_size())
    };
    spawn_blocking(grow).await?
}

/// Opens the reserve file. Refuses a file that starts with nonzero data, because a wrong setting must not truncate real data. Blocks.
fn open(path: &Path, create: bool) -> io::Result<File> {
    if fs::metadata(path).is_ok_and(|metadata| !metadata.is_file()) {
        return Err(io::Error::other("it is not a regular file"));
    }
    let file = File::options().read(true).write(true).create(create).truncate(false).mode(0o600).open(path)?;
    let mut start = Vec::new();
    io::Read::read_to_end(&mut io::Read::take(&file, 4096), &mut start)?;
    if start.iter().any(|byte| *byte != 0) {
        return Err(io::Error::other("it holds other data"));
    }
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn space(total: u64, available: u64, reserved: u64) -> Space {
        Space { total: total << 20, available: available << 20, reserved: reserved << 20 }
    }

    #[test]
    fn start_releases_half_of_reserve_only_on_full_volume() {
        for (case, before, expected) in [
            ("a full volume", space(300, 15, 96), 48),
            ("full again", space(300, 0, 48), 0),
            ("a large full volume", space(500_000, 0, 2048), 1024),
            ("an ordinary restart", space(300, 150, 96), 96),
            ("a second restart after a release", space(300, 48, 48), 48),
            ("a volume that is only low", space(500_000, 500, 2048), 2048),
            ("a file system that reports no size", space(0, 0, 96), 96),
        ] {
            assert_eq!(before.after_start() >> 20, expected, "{case}");
        }
    }

    #[test]
    fn refill_uses_only_spare_space() {
        for (case, before, expected) in [
            ("a new node", space(300, 250, 0), 96),
            ("a large volume", space(500_000, 400_000, 0), 2048),
            ("just released", space(300, 47 + 48, 48), 48),
            ("just released on a large volume", space(500_000, 47 + 1024, 1024), 1024),
            ("partly freed", space(300, 110, 48), 62),
            ("freed", space(300, 190, 48), 96),
            ("a volume that has shrunk", space(300, 100, 200), 200),
        ] {
            assert_eq!(before.after_refill() >> 20, expected, "{case}");
        }
    }

    #[tokio::test]
    async fn file_with_other_data_is_not_modified() {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, "data").unwrap();
        assert!(refill(file.path()).await.is_err() && release(file.path()).is_err());
        assert_eq!(fs::read_to_string(&file).unwrap(), "data");
    }
}
