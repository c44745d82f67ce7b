//! The pages of `docs/guide` as modules, for rustdoc alone.

/// The text of a page, and the script that adapts its links.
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
    #[doc = page!("changing-backends.md")]
    pub mod changing_backends {}
    #[doc = page!("crontab.md")]
    pub mod crontab {}
    #[doc = page!("kubernetes.md")]
    pub mod kubernetes {}
    #[doc = page!("migration-lock.md")]
    pub mod migration_lock {}
    #[doc = page!("own-store.md")]
    pub mod own_store {}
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
