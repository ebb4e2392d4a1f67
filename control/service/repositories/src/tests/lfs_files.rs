//! Git LFS files that arrive without a push.

use super::*;

/// The path of the file with the content `abc`.
const FILE: &str = "lfs/objects/ba/78/ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";

async fn pair_with_unlogged_file() -> Pair {
    let pair = pair().await;
    let path = pair.origin.join(FILE);
    std::fs::create_dir_all(path.parent().expect("a parent")).expect("created");
    std::fs::write(path, "abc").expect("written");
    pair
}

#[tokio::test]
async fn a_file_that_first_appears_in_a_snapshot_reaches_replicas() {
    let pair = pair_with_unlogged_file().await;
    let repositories = &pair.nodes[0].services.repositories;
    let repository = repositories.registry.get_or_insert(&"x".parse().expect("a name"));
    repositories
        .primary
        .renew_snapshot(&repository, &mut *repository.log.lock().await)
        .await
        .expect("written");
    pair.follow().await.expect("followed");
    assert_eq!(std::fs::read(pair.copy.join(FILE)).expect("replicated"), b"abc");
}

#[tokio::test]
async fn a_handover_includes_unlogged_files() {
    let pair = pair_with_unlogged_file().await;
    let name = "x".parse().expect("a name");
    let successor = pair.nodes[1].services.node;
    pair.nodes[0].services.repositories.takeovers.hand_over(successor, &name).await.expect("handed over");
    pair.follow().await.expect("followed");
    assert_eq!(std::fs::read(pair.copy.join(FILE)).expect("replicated"), b"abc");
}
