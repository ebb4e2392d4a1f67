//! The origin tier on real servers: S3, Azure Blob Storage and HTTP.

use std::process::Command;

use velo_tests::content::{assert_same, many_files, random_file};
use velo_tests::services::{Service, azure, http, nginx, nginx_sent_bytes, python, s3};
use velo_tests::{Cluster, Settings, text, wait_until};

/// Returns settings with the bucket as the origin.
fn with_bucket(s3: &Service, url: &str, secret: &str) -> Settings {
    let extra = format!("[origin]\nurl = \"{url}\"\nendpoint = \"{}\"\nregion = \"us-east-1\"\n", s3.url());
    let credentials = [
        ("AWS_ACCESS_KEY_ID", "tests"),
        ("AWS_SECRET_ACCESS_KEY", secret),
        ("AWS_EC2_METADATA_DISABLED", "true"),
    ];
    let environment = credentials.map(|(name, value)| (name, value.to_owned())).into();
    Settings { extra, environment, ..Settings::default() }
}

#[test]
fn parts_that_a_crash_leaves_in_a_bucket_are_deleted_by_the_next_start() {
    let Some(s3) = s3() else { return };
    let mut cluster = Cluster::start_with(1, &with_bucket(&s3, "s3://models/velo", "tests"));
    let get = |path: &str| {
        String::from_utf8_lossy(&http("GET", &format!("{}/models{path}", s3.url()), &[], b"").2).into_owned()
    };
    let open_upload = || {
        let list = get("?uploads");
        let element = |tag: &str| list.split_once(tag)?.1.split('<').next();
        Some(format!("/{}?uploadId={}", element("<Key>")?, element("<UploadId>")?))
    };
    // The node records an upload after the bucket has given it an id, and before it sends the first part.
    let has_parts = || open_upload().is_some_and(|upload| get(&upload).contains("<Part>"));
    let file = cluster.path("file");
    for seed in 0.. {
        assert!(seed < 20, "no upload could be caught");
        random_file(&file, seed, 128 << 20);
        let mut put = cluster.nodes[0].command(&["put", text(&file), "--origin"]);
        let mut put = put.stderr(std::process::Stdio::null()).spawn().expect("velo starts");
        while !has_parts() && put.try_wait().expect("its state").is_none() {}
        cluster.nodes[0].kill();
        let _ = put.wait();
        // An upload that completed before the kill leaves no parts.
        let is_left = has_parts();
        cluster.nodes[0].up(&[]);
        if is_left {
            break;
        }
    }
    wait_until("the upload is deleted", || open_upload().is_none());
}

#[test]
fn a_tree_goes_through_a_bucket_and_is_read_once() {
    let Some(s3) = s3() else { return };
    let settings = with_bucket(&s3, "s3://models/velo", "tests");
    let putting = Cluster::start_with(1, &settings);
    let source = putting.path("source");
    many_files(&source, 1, 100, 3000);
    for number in 0..4 {
        random_file(&source.join(format!("large-{number}")), number, (9 << 20) + number);
    }
    let put = putting.nodes[0].json(&["put", text(&source), "--origin"]);
    let id = put["id"].as_str().expect("an id");
    let bytes = put["origin"]["bytes"].as_u64().expect("a count");

    let getting = Cluster::start_with(3, &settings);
    let gets: Vec<_> = (0..3)
        .map(|index| {
            let dest = getting.path(&format!("dest-{index}"));
            let get = getting.nodes[index].command(&["get", id, text(&dest)]).spawn().expect("velo starts");
            (get, dest)
        })
        .collect();
    for (mut get, dest) in gets {
        assert!(get.wait().expect("it ends").success(), "{}", getting.nodes[0].log());
        assert_same(&source, &dest);
    }
    let read: u64 =
        getting.nodes.iter().map(|node| node.metric("velo_control_origin_read_bytes_total")).sum();
    assert!(read >= bytes, "{read} of {bytes}");
    assert!(read <= bytes + bytes / 50, "read once for all: {read} of {bytes}");
}

#[test]
fn bucket_errors_are_reported() {
    let Some(s3) = s3() else { return };
    let settings = with_bucket(&s3, "s3://no-such-bucket", "tests");
    let cluster = Cluster::start_with(1, &settings);
    let file = cluster.path("file");
    random_file(&file, 1, 1000);
    let failed = cluster.nodes[0].run(&["put", text(&file), "--origin"]);
    let message = String::from_utf8_lossy(&failed.stderr).into_owned();
    assert!(!failed.status.success() && message.contains("s3://no-such-bucket"), "{message}");
    assert!(message.contains("there is no such bucket"), "{message}");

    let nobody = Settings {
        extra: "[origin]\nurl = \"s3://models\"\nendpoint = \"http://127.0.0.1:9\"\n".into(),
        ..settings
    };
    let cluster = Cluster::start_with(1, &nobody);
    let failed = cluster.nodes[0].run(&["put", text(&file), "--origin"]);
    let message = String::from_utf8_lossy(&failed.stderr).into_owned();
    assert!(
        !failed.status.success() && message.contains("s3://models") && message.contains("refused"),
        "{message}"
    );
}

#[test]
fn an_origin_behind_a_web_server_is_read_with_and_without_ranges() {
    let scratch = tempfile::tempdir().expect("a directory");
    let folder = scratch.path().join("files");
    std::fs::create_dir(&folder).expect("a directory");
    let origin =
        |url: &str| Settings { extra: format!("[origin]\nurl = \"{url}\"\n"), ..Settings::default() };
    let putting = Cluster::start_with(1, &origin(&format!("file://{}", folder.display())));
    let file = putting.path("file");
    random_file(&file, 1, (30 << 20) + 5);
    let id =
        putting.nodes[0].json(&["put", text(&file), "--origin"])["id"].as_str().expect("an id").to_owned();
    for (index, more) in ["", "max_ranges 0;"].iter().enumerate() {
        let scratch = scratch.path().join(index.to_string());
        let Some(nginx) = nginx(&folder, &scratch, more) else { return };
        let getting = Cluster::start_with(1, &origin(&nginx.url()));
        let dest = getting.path("dest");
        getting.nodes[0].ok(&["get", &id, text(&dest)]);
        assert!(velo_tests::content::same_file(&file, &dest));
        // Without range support, the response to the first range request is discarded.
        let sent = nginx_sent_bytes(&scratch);
        assert!(sent < (30 << 20) + (9 << 20), "{sent} bytes with `{more}`");
        let failed = getting.nodes[0].run(&["put", text(&file), "--origin"]);
        assert!(
            String::from_utf8_lossy(&failed.stderr).contains("nothing can be stored there"),
            "{failed:?}"
        );
        assert_eq!(http("GET", &format!("{}/no/such", nginx.url()), &[], b"").0, 404);
    }
}

/// Uploads a directory to a new Azurite container with Azure's own client.
const UPLOAD: &str = r#"
import pathlib, sys
from azure.storage.blob import BlobServiceClient
address, folder = sys.argv[1], pathlib.Path(sys.argv[2])
# The account and the key that everybody knows from the documentation of Azurite.
key = "Eby8vdM02xNOcqFlqUwJPLlmEtlCDXJ1OUzFT50uSRZ6IFsuFq2UVErCz4I6tq/K1SZFPTOtr/KBHBeksoGMGw=="
account = {"account_name": "devstoreaccount1", "account_key": key}
container = BlobServiceClient(address + "/devstoreaccount1", credential=account).create_container("models")
for path in folder.rglob("*"):
    if path.is_file():
        container.upload_blob("model/" + path.relative_to(folder).as_posix(), path.read_bytes())
"#;

#[test]
fn a_container_of_azure_is_read_by_url_and_as_the_origin() {
    let (Some(azure), Some(python)) = (azure(), python(&["azure-storage-blob"])) else { return };
    let environment = [
        ("AZURE_STORAGE_USE_EMULATOR", "true".to_owned()),
        ("AZURITE_BLOB_STORAGE_URL", azure.url()),
        ("AWS_EC2_METADATA_DISABLED", "true".to_owned()),
    ];
    let settings = Settings {
        extra: "[origin]\nurl = \"az://models/velo\"\n".to_owned(),
        environment: environment.into(),
        ..Settings::default()
    };
    let first = Cluster::start_with(1, &settings);
    let source = first.path("source");
    many_files(&source, 1, 20, 3000);
    random_file(&source.join("a large file"), 1, (9 << 20) + 1);
    let uploaded = Command::new(&python).args(["-c", UPLOAD, &azure.url(), text(&source)]).status();
    assert!(uploaded.is_ok_and(|status| status.success()), "the container is filled");

    let copy = first.path("copy");
    first.nodes[0].ok(&["get", "az://models/model", text(&copy)]);
    assert_same(&source, &copy);
    let missing = first.nodes[0].run(&["get", "az://models/nothing", text(&first.path("nothing"))]);
    assert_eq!(missing.status.code(), Some(3), "{}", String::from_utf8_lossy(&missing.stderr));

    // Another cluster gets the content by its id from the origin.
    let put = first.nodes[0].json(&["put", text(&source), "--origin"]);
    let second = Cluster::start_with(1, &settings);
    let again = second.path("again");
    second.nodes[0].ok(&["get", put["id"].as_str().expect("an id"), text(&again)]);
    assert_same(&source, &again);
}
