//! Finds out whether a directory is on an encrypted device.

use nix::libc;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// Whether all of its file system is on dm-crypt. `false` also where that cannot be seen: fscrypt, ZFS, btrfs, a provider's disks.
pub(crate) fn is_encrypted(dir: &Path) -> bool {
    fs::metadata(dir).is_ok_and(|dir| {
        let device = format!("/sys/dev/block/{}:{}", libc::major(dir.dev()), libc::minor(dir.dev()));
        is_crypt(Path::new(&device))
    })
}

/// Of a device itself, or of all that it is made from.
fn is_crypt(device: &Path) -> bool {
    let uuid = fs::read_to_string(device.join("dm/uuid")).unwrap_or_default();
    let below = fs::read_dir(device.join("slaves")).into_iter().flatten().flatten();
    let below: Vec<bool> = below.map(|below| is_crypt(&below.path())).collect();
    // Verity and integrity devices have the prefix, too.
    let is_own = ["CRYPT-LUKS", "CRYPT-PLAIN"].iter().any(|kind| uuid.starts_with(kind));
    is_own || (!below.is_empty() && !below.contains(&false))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_volume_is_encrypted_if_all_devices_below_it_are() {
        let volume = tempfile::tempdir().unwrap();
        let add = |name: &str, uuid: &str| {
            let dm = volume.path().join("slaves").join(name).join("dm");
            fs::create_dir_all(&dm).unwrap();
            fs::write(dm.join("uuid"), uuid).unwrap();
        };
        assert!(!is_crypt(volume.path()));
        add("dm-0", "CRYPT-LUKS2-0123-data");
        assert!(is_crypt(volume.path()));
        add("dm-1", "CRYPT-VERITY-0123-more");
        assert!(!is_crypt(volume.path()));
    }
}
