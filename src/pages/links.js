// The guide links to files by relative path, and rustdoc does not rewrite such links. This script redirects a link
// to another guide page to that page's module, and any other relative link to the repository. If Cargo.toml names no
// repository, the script replaces the link with text that gives the file's path.
{
    const { page, repository, version } = document.currentScript.dataset;
    const guide = page === "README.md" ? "" : "../";
    for (const link of document.currentScript.parentElement.querySelectorAll("a[href]")) {
        const target = link.getAttribute("href");
        if (target.startsWith("#") || target.includes("://")) continue;
        const { pathname, hash } = new URL(target, "file:///docs/guide/");
        const name = pathname.match(/^\/docs\/guide\/(.+)\.md$/)?.[1];
        if (name) {
            const module = name === "README" ? "" : `${name.replaceAll("-", "_")}/`;
            link.href = `${guide}${module}index.html${hash}`;
        } else if (repository) {
            link.href = `${repository}/blob/v${version}${pathname}${hash}`;
        } else {
            link.replaceWith(...link.childNodes, ` (${pathname.slice(1)}${hash} in the repository)`);
        }
    }
}
