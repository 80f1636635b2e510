//! Tests the QEMU driver with a machine of its own: a boot sector.

use crate::common::{Bench, plugin, task};
use drivers::{Driver, Qemu};
use model::{ConfigValue, Plugin, Resources, Task};
use std::fs;
use std::os::unix::fs::PermissionsExt;

fn text(text: &str) -> ConfigValue {
    ConfigValue::Text(text.to_owned())
}

/// Writes `hi` to the first serial port, and 3 to the port 0xf4.
const BOOT: [u8; 17] = [
    0xba, 0xf8, 0x03, // mov dx, 0x3f8
    0xb0, b'h', 0xee, // mov al, 'h'; out dx, al
    0xb0, b'i', 0xee, // mov al, 'i'; out dx, al
    0xb0, 0x03, 0xe6, 0xf4, // mov al, 3; out 0xf4, al
    0xf4, 0xeb, 0xfd, // hlt; jmp to it
    0x00,
];

#[tokio::test]
#[ignore = "needs root, qemu"]
async fn a_machine_boots_from_its_image() {
    assert!(Qemu.fingerprint().healthy, "apt-get install qemu-system-x86: {:?}", Qemu.fingerprint());
    let bench = Bench::new();
    let local = bench.dirs().local;
    let mut image = vec![0; 1 << 20];
    image[..BOOT.len()].copy_from_slice(&BOOT);
    image[510..512].copy_from_slice(&[0x55, 0xaa]);
    fs::create_dir_all(&local).and_then(|()| fs::write(local.join("disk.img"), image)).expect("writes");
    fs::set_permissions(local.join("disk.img"), fs::Permissions::from_mode(0o666)).expect("sets");
    // The device ends the emulator with twice the number that it gets, plus one.
    let args = ["-device", "isa-debug-exit,iobase=0xf4,iosize=0x04"].map(text).into();
    let config = plugin(Plugin::Qemu, &[("image_path", text("local/disk.img")), ("args", ConfigValue::List(args))]);
    let resources = Resources { cpu_mhz: 500, memory_mb: 256, ..Resources::default() };
    let spec = bench.prepare(&Qemu, Task { resources, ..task(config) }).expect("prepares");
    let handle = bench.start(&spec).await;
    let status = handle.wait().await.expect("waits");
    assert_eq!(status.exit_code(), 7, "{status}: {}", bench.log("stderr", 0));
    assert!(bench.log("stdout", 0).contains("hi"), "{:?}", bench.log("stdout", 0));
    bench.assert_clean(&handle.status().await.expect("status"));
}

#[test]
#[ignore = "needs root"]
fn ports_that_the_group_does_not_have_are_refused() {
    let map = ConfigValue::Map([("ssh".to_owned(), text("22"))].into());
    let config = plugin(Plugin::Qemu, &[("image_path", text("a")), ("port_map", map)]);
    let refusal = Bench::new().prepare(&Qemu, task(config)).expect_err("must be refused").to_string();
    assert!(refusal.contains("the group has no port ssh"), "{refusal}");
}
