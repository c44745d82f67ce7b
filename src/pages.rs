//! The pages of `docs/guide` as modules. Compiled only by rustdoc.

/// Expands to the text of a page, followed by the script that rewrites its links.
macro_rules! page {
    ($file:literal) => {
        concat!(
            include_str!(concat!("../docs/guide/", $file)),
            concat!("\n<script data-page='", $file, "'"),
            concat!(" data-repository='", env!("CARGO_PKG_REPOSITORY"), "'"),
            concat!(" data-version='", env!("CARGO_PKG_VERSION"), "'>\n"),
            include_str!("pages/links.js"),
            "</script>",
        )
    };
}

#[doc = page!("README.md")]
pub mod guide {
    #[doc = page!("at-most-three.md")]
    pub mod at_most_three {}
    #[doc = page!("backends.md")]
    pub mod backends {}
    #[doc = page!("changing-backends.md")]
    pub mod changing_backends {}
    #[doc = page!("crashes.md")]
    pub mod crashes {}
    #[doc = page!("crontab.md")]
    pub mod crontab {}
    #[doc = page!("from-a-lock.md")]
    pub mod from_a_lock {}
    #[doc = page!("from-kube.md")]
    pub mod from_kube {}
    #[doc = page!("kubernetes.md")]
    pub mod kubernetes {}
    #[doc = page!("migration-lock.md")]
    pub mod migration_lock {}
    #[doc = page!("own-store.md")]
    pub mod own_store {}
    #[doc = page!("payments.md")]
    pub mod payments {}
    #[doc = page!("postgres-client.md")]
    pub mod postgres_client {}
    #[doc = page!("postgres.md")]
    pub mod postgres {}
    #[doc = page!("routing.md")]
    pub mod routing {}
    #[doc = page!("scheduled-job.md")]
    pub mod scheduled_job {}
    #[doc = page!("service.md")]
    pub mod service {}
    #[doc = page!("shards.md")]
    pub mod shards {}
    #[doc = page!("synchronous.md")]
    pub mod synchronous {}
    #[doc = page!("testing.md")]
    pub mod testing {}
}
