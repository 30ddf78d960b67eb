//! Detects whether a directory is on an encrypted device.

use nix::libc;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// Returns whether the file system of `dir` is entirely on dm-crypt. Returns `false` if encryption cannot be detected,
/// as with fscrypt, ZFS, btrfs or a cloud provider's disks.
pub(crate) fn is_encrypted(dir: &Path) -> bool {
    fs::metadata(dir).is_ok_and(|dir| {
        let device = format!("/sys/dev/block/{}:{}", libc::major(dir.dev()), libc::minor(dir.dev()));
        is_crypt(Path::new(&device))
    })
}

/// Returns whether the device itself or all of its underlying devices use dm-crypt.
fn is_crypt(device: &Path) -> bool {
    let uuid = fs::read_to_string(device.join("dm/uuid")).unwrap_or_default();
    let underlying = fs::read_dir(device.join("slaves")).into_iter().flatten().flatten();
    let underlying: Vec<bool> = underlying.map(|underlying| is_crypt(&underlying.path())).collect();
    // The `CRYPT-` prefix is not sufficient, because dm-verity and dm-integrity devices also have it.
    let is_crypt_device = ["CRYPT-LUKS", "CRYPT-PLAIN"].iter().any(|kind| uuid.starts_with(kind));
    is_crypt_device || (!underlying.is_empty() && !underlying.contains(&false))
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
