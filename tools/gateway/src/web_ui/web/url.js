// The URLs of pages: `#/SECTION/NAME/OFFSET?QUERY`. They are fragments, so that they work under any path of a proxy.

/** Returns the URL of a page. Empty parameters are omitted. */
export function pageUrl(path, query = {}) {
  const search = String(new URLSearchParams(Object.entries(query).filter(([, value]) => (value ?? "") !== "")));
  return `#/${path.map(encodeURIComponent).join("/")}${search && "?"}${search}`;
}

/** Returns the path of a topic's page, or of the log's if the name is empty. */
export const topicPath = (name) => (name === "" ? ["log"] : ["topics", name]);

/** Returns the `path` and the `query` of the current page. */
export function currentRoute() {
  const [, path, search] = location.hash.match(/^#?\/?([^?]*)(.*)$/);
  return { path: path.split("/").filter(Boolean).map(decode), query: Object.fromEntries(new URLSearchParams(search)) };
}

/** Returns the URL of the current page with some parameters changed. */
export function withQuery(changed) {
  const { path, query } = currentRoute();
  return pageUrl(path, { ...query, ...changed });
}

function decode(segment) {
  try {
    return decodeURIComponent(segment);
  } catch {
    // A user has typed a name with a percent sign.
    return segment;
  }
}
