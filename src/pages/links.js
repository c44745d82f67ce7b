// The guide's links name files, and rustdoc leaves them as they are. This points them to the pages' modules, or else to
// the repository. If the manifest names no repository, such a link becomes text with the file's path.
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
