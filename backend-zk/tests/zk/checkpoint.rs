//! Checkpoints: their znodes and ACLs, lost responses, and saves by a leader that does not know that it is
//! deposed.

use crate::common::{
    ROOT, assert_error, campaign, elector, eventually, open, proxied, records, single, start_with, successor,
    try_open, within,
};
use election_conformance::assert_safe;
use election_core::{Checkpoint, Coordinator, ErrorKind};
use election_zk::Config;
use testkit::proxy::Direction;
use testkit::zk::{ZkAdmin, ZkOptions};
use zookeeper_client::{Acl, Acls, AuthId, Client, CreateMode, Permission, SaslOptions};

const CHECKPOINTS: &str = "/election/.checkpoints";

async fn stored(admin: &ZkAdmin, path: &str) -> String {
    String::from_utf8(admin.client().get_data(path).await.unwrap().0).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_servers_refuse_a_save_before_the_leader_knows_that_it_is_deposed() {
    let zk = single().await;
    let admin = zk.admin().await.unwrap();
    let (proxy, coordinator) = proxied(&zk, 40_000).await;
    let leader = campaign(&elector(&coordinator, "e"), "a").await;
    leader.save_checkpoint("kept").await.unwrap();
    let record = records(&admin, "e", 1).await.remove(0);

    // Block all responses, so that the leader learns neither of the deletion nor of the save's outcome. To
    // tell when the server has processed the save, wait for the server's zxid to change.
    proxy.sever_one_way(Direction::ToClient);
    admin.delete(&record.key).await.unwrap();
    let transactions = async || {
        let status = zk.four_letter_word(0, "srvr").await.unwrap();
        status.lines().find(|line| line.starts_with("Zxid")).unwrap().to_owned()
    };
    let before = transactions().await;
    tokio::select! {
        saved = leader.save_checkpoint("deposed") => assert_safe!(saved.is_err(), "a deposed leader has saved"),
        () = eventually("the save", async || transactions().await != before) => {}
    }
    let found = stored(&admin, &format!("{CHECKPOINTS}/e")).await;
    assert_eq!(found, format!("1 {}\nkept", leader.token()), "SAFETY BROKEN: a deposed leader has saved");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn saves_go_on_after_a_lost_response_and_after_a_deletion() {
    let zk = single().await;
    let admin = zk.admin().await.unwrap();
    let (proxy, coordinator) = proxied(&zk, 40_000).await;
    let leader = campaign(&elector(&coordinator, "e"), "a").await;
    let path = format!("{CHECKPOINTS}/e");
    leader.save_checkpoint("first").await.unwrap();

    proxy.sever_one_way(Direction::ToClient);
    let lose_the_response = within("the save", async {
        eventually("the write", async || stored(&admin, &path).await.ends_with("second")).await;
        proxy.cut().await.unwrap();
        proxy.heal().await.unwrap();
    });
    let (saved, ()) = tokio::join!(leader.save_checkpoint("second"), lose_the_response);
    saved.unwrap();

    admin.delete_all(CHECKPOINTS).await.unwrap();
    leader.save_checkpoint("third").await.unwrap();
    assert_eq!(
        coordinator.checkpoint("e").await.unwrap(),
        Checkpoint::new("third", leader.token()),
        "SAFETY BROKEN: an acknowledged save was lost"
    );
    // A deleted znode leaves no trace in ZooKeeper, so the checkpoint loads as if it had never been saved.
    admin.delete(&path).await.unwrap();
    assert_eq!(leader.load_checkpoint().await.unwrap(), Checkpoint::default());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_denied_save_names_the_remedy_and_does_not_affect_the_election() {
    let zk = single().await;
    let admin = zk.admin_as("admin", "secret").await.unwrap();
    admin.create(CHECKPOINTS, b"").await.unwrap();
    admin.protect(CHECKPOINTS).await.unwrap();
    let coordinator = open(&format!("zk://{}?ttl=9s&timeout=30s", zk.authority())).await;
    let elector = elector(&coordinator, "e");
    let leader = campaign(&elector, "a").await;
    let denied = leader.save_checkpoint("first").await.unwrap_err();
    assert_error(&denied, ErrorKind::PermissionDenied, &format!("create {CHECKPOINTS} if it is missing"));

    let remedy = Permission::CREATE | Permission::READ | Permission::WRITE | Permission::DELETE;
    admin.client().set_acl(CHECKPOINTS, &[Acl::new(remedy, AuthId::anyone())], None).await.unwrap();
    leader.save_checkpoint("first").await.unwrap();

    // An unreadable checkpoint must cause an error, instead of being treated as empty. A save has
    // succeeded by now, so each request is retried until the deadline.
    let assert_denied = |error| assert_error(&error, ErrorKind::Unavailable, "(permission denied)");
    let path = format!("{CHECKPOINTS}/e");
    admin.protect(&path).await.unwrap();
    assert_denied(leader.save_checkpoint("second").await.unwrap_err());
    let waiting = successor(&elector, "b");
    leader.resign().await.unwrap();
    let leader = within("its turn", waiting).await.unwrap();
    assert_denied(leader.load_checkpoint().await.unwrap_err());
    assert_denied(leader.save_checkpoint("second").await.unwrap_err());
    admin.client().set_acl(&path, &Acls::anyone_all(), None).await.unwrap();
    assert_eq!(
        leader.load_checkpoint().await.unwrap().value,
        "first",
        "SAFETY BROKEN: an acknowledged save was lost"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_login_protects_what_it_creates_and_shares_it_only_with_the_users_that_the_root_names() {
    let zk = single().await;
    let stranger = zk.admin().await.unwrap();
    let save = async |user: &str, root: &str| {
        let coordinator = open(&format!("zk://{user}:secret@{}?ttl=20s&root={root}", zk.authority())).await;
        let leader = campaign(&elector(&coordinator, user), "a").await;
        leader.save_checkpoint(user.to_owned()).await.unwrap();
        assert_eq!(
            leader.load_checkpoint().await.unwrap().value,
            user,
            "SAFETY BROKEN: an acknowledged save was lost"
        );
        coordinator
    };
    stranger.create(ROOT, b"").await.unwrap();
    let _alice = save("alice", ROOT).await;
    assert_safe!(
        stranger.delete(&format!("{CHECKPOINTS}/alice")).await.is_err(),
        "a stranger has deleted it"
    );
    assert_safe!(
        stranger.create("/election/.sessions/stranger", b"").await.is_err(),
        "a stranger can send requests"
    );
    let refused = try_open(&format!("zk://bob:secret@{}", zk.authority())).await.unwrap_err();
    assert_error(&refused, ErrorKind::PermissionDenied, "To share a root between users");

    let both = Client::connect(&zk.authority()).await.unwrap();
    for user in ["alice", "bob"] {
        both.auth("digest", format!("{user}:secret").as_bytes()).await.unwrap();
    }
    both.create("/shared", b"", &CreateMode::Persistent.with_acls(Acls::creator_all())).await.unwrap();
    save("alice", "/shared").await;
    let bob = save("bob", "/shared").await;
    assert_eq!(bob.checkpoint("alice").await.unwrap_err().kind(), ErrorKind::PermissionDenied);

    // Test with and without the `admin` permission, which is needed to read the digests in the root's ACL.
    let bob = zk.admin_as("bob", "secret").await.unwrap();
    let ordinary = Permission::CREATE | Permission::READ | Permission::WRITE | Permission::DELETE;
    for (root, permission) in [("/owned", Permission::ALL), ("/granted", ordinary)] {
        let acl = [Acl::new(permission, AuthId::authed())];
        bob.client().create(root, b"", &CreateMode::Persistent.with_acls(Acls::new(&acl))).await.unwrap();
        save("bob", root).await;
        stranger.delete(&format!("{root}/.checkpoints/bob")).await.unwrap_err();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_sasl_login_creates_no_open_znode_under_any_root() {
    let zk = start_with(ZkOptions::new().sasl_digest("app", "secret")).await;
    let log_in = |servers: String| async move {
        let connector = Client::connector().with_session_timeout(std::time::Duration::from_secs(40));
        connector.with_sasl(SaslOptions::digest_md5("app", "secret")).connect(&servers).await
    };
    let (client, user) = (log_in(zk.authority()).await.unwrap(), AuthId::new("sasl", "app"));
    let open = CreateMode::Persistent.with_acls(Acls::anyone_all());
    for (root, acl) in [
        ("/readable-used", Some(Acl::new(Permission::ALL, user.clone()))),
        ("/unreadable-used", Some(Acl::new(Permission::CREATE, user.clone()))),
        ("/open-used", Some(Acl::new(Permission::ALL, AuthId::anyone()))),
        ("/readable", Some(Acl::new(Permission::ALL, user.clone()))),
        ("/unreadable", Some(Acl::new(Permission::CREATE, user.clone()))),
        ("/open", Some(Acl::new(Permission::ALL, AuthId::anyone()))),
        ("/missing", None),
        ("/apps/missing", None),
    ] {
        if let Some(acl) = acl {
            client.create(root, b"", &CreateMode::Persistent.with_acls(Acls::new(&[acl]))).await.unwrap();
        }
        // Release 0.1.0, or a process without a login, has left an open `.sessions`.
        let was_used = root.ends_with("-used");
        if was_used {
            client.create(&format!("{root}/.sessions"), b"", &open).await.unwrap();
        }
        let config: Config = format!("zk://{}?ttl=20s&root={root}", zk.authority()).parse().unwrap();
        let coordinator = Coordinator::connect(config.with_clients(log_in)).await.unwrap();
        let leader = campaign(&elector(&coordinator, "e"), "a").await;
        leader.save_checkpoint("saved").await.unwrap();
        for path in [".sessions", ".checkpoints", ".checkpoints/e", "e"].into_iter().skip(was_used.into()) {
            let (acls, _) = client.get_acl(&format!("{root}/{path}")).await.unwrap();
            assert_safe!(acls.iter().all(|acl| *acl.auth_id() == user), "{root}/{path}: {acls:?}");
        }
    }
    assert_eq!(
        client.get_acl("/apps").await.unwrap().0,
        *Acls::anyone_all(),
        "other applications need /apps"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_checkpoint_is_saved_listed_and_removed_under_a_chroot() {
    let zk = single().await;
    let admin = zk.admin().await.unwrap();
    admin.create("/chroot", b"").await.unwrap();
    let config: Config = format!("zk://{}?ttl=20s", zk.authority()).parse().unwrap();
    let ttl = config.session.ttl;
    let config = config.with_clients(move |servers| async move {
        Client::connector().with_session_timeout(ttl).connect(&format!("{servers}/chroot")).await
    });
    let coordinator = Coordinator::connect(config).await.unwrap();
    // Also test with the election's znode deleted. Servers delete that znode when it is empty, if Curator
    // created it.
    for is_deleted in [false, true] {
        let leader = campaign(&elector(&coordinator, "e"), "a").await;
        leader.save_checkpoint("value").await.unwrap();
        assert!(stored(&admin, &format!("/chroot{CHECKPOINTS}/e")).await.ends_with("value"));
        assert_eq!(coordinator.leaders("").await.unwrap()["e"].token, leader.token());
        assert_eq!(coordinator.remove_checkpoint("e").await.unwrap_err().kind(), ErrorKind::Refused);
        leader.resign().await.unwrap();
        if is_deleted {
            admin.delete("/chroot/election/e").await.unwrap();
        }
        assert_eq!(coordinator.elections().await.unwrap().len(), 1);
        coordinator.remove_checkpoint("e").await.unwrap();
        assert!(admin.records(&format!("/chroot{CHECKPOINTS}")).await.unwrap().is_empty());
        assert_eq!(admin.client().check_stat("/chroot/election/e").await.unwrap().is_none(), is_deleted);
    }
}
