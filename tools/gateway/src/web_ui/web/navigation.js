// Shows the page of the current URL. A live page is part of `index.html`, and any other page is built from panels.

import { byId, element, fill } from "./dom.js";
import { groupPage, groupsPage } from "./groups.js";
import { migrationSetPage, migrationSetsPage } from "./migrations.js";
import { closePanels, panelsLoaded } from "./panel.js";
import { recordPage } from "./record.js";
import { recordsCard } from "./records.js";
import { sequencePage, sequencesPage } from "./sequences.js";
import { storagePage } from "./storage.js";
import { topicPage, topicsPage } from "./topics.js";
import { transactionsPage } from "./transactions.js";
import { currentRoute, pageUrl, withQuery } from "./url.js";
import { card, link, note } from "./widgets.js";

/** Debounce delay between a keystroke and applying the filter. */
const DEBOUNCE_MS = 300;

/**
 * The sections, in the order of the navigation bar. `pages` has a function for each length of the path, which gets the
 * query and the rest of the path. `live` is the id of the element to show if the first function returns nothing.
 * `filter` is the parameter that the search field sets.
 */
const SECTIONS = new Map(Object.entries({
  "": { title: "Overview", live: "overview-page" },
  topics: { title: "Topics", filter: "prefix", pages: [topicsPage, topicPage, recordPage] },
  log: {
    title: "Log",
    live: "log-page",
    filter: "producer",
    pages: [
      (query) => (query.offset ?? query.time ?? query.before) && recordsCard(query, ""),
      (query, offset) => recordPage(query, "", offset),
    ],
  },
  groups: { title: "Groups", filter: "prefix", pages: [groupsPage, groupPage] },
  transactions: { title: "Transactions", pages: [transactionsPage] },
  sequences: { title: "Sequences", filter: "prefix", pages: [sequencesPage, sequencePage] },
  migrations: { title: "Migrations", filter: "prefix", pages: [migrationSetsPage, migrationSetPage] },
  keys: { title: "Keys", live: "keys-page", filter: "prefix" },
  locks: { title: "Locks", live: "locks-page" },
  schedules: { title: "Schedules", live: "schedules-page" },
  storage: { title: "Storage", pages: [storagePage] },
}));

const filter = byId("filter");
let filterTimer;

/** Builds the navigation bar, and calls `navigate` whenever a page must be shown. */
export function startNavigation(navigate) {
  byId("sections").append(...[...SECTIONS].map(([name, { title }]) => link(title, pageUrl([name]))));
  history.scrollRestoration = "manual";
  addEventListener("hashchange", navigate);
  addEventListener("click", ({ target }) => {
    const clicked = target.closest("a");
    if (clicked) history.replaceState({ scrollY }, "");
    // A link to the current page reads it again.
    if (clicked?.hash === location.hash) navigate();
  });
  filter.addEventListener("input", () => {
    clearTimeout(filterTimer);
    const url = withQuery({ [filter.name]: filter.value, from: "", skip: "", key: "" });
    filterTimer = setTimeout(() => {
      history.replaceState(null, "", url);
      navigate();
    }, DEBOUNCE_MS);
  });
}

export async function showCurrentPage() {
  const { path, query } = currentRoute();
  const [name = "", ...rest] = path;
  const section = SECTIONS.get(name) ?? { title: "Not found" };
  closePanels();
  const content = section.pages?.[rest.length]?.(query, ...rest);
  const shown = (!content && rest.length === 0 && section.live) || "page";
  byId("page").replaceChildren(...[content || card("", note("There is no page at this URL."))].flat());
  for (const page of document.querySelectorAll("main > .page")) page.hidden = page.id !== shown;
  for (const tab of byId("sections").children) tab.ariaCurrent = tab.hash === pageUrl([name]) ? "page" : null;
  showTitle(path, [section.title, ...rest]);

  clearTimeout(filterTimer);
  filter.hidden = !section.filter || rest.length > 0 || shown !== (section.live ?? "page");
  filter.name = section.filter ?? "";
  filter.placeholder = filter.ariaLabel = `Filter by ${filter.name}`;
  filter.value = query[filter.name] ?? "";
  if (document.activeElement === document.body || !document.activeElement.checkVisibility()) byId("title").focus();

  scrollTo(0, 0);
  await panelsLoaded();
  if (history.state) scrollTo(0, history.state.scrollY);
}

/** Shows the breadcrumbs. `labels` has one text for each part of the path. */
function showTitle(path, labels) {
  const parent = (label, at) => [link(label, pageUrl(path.slice(0, at + 1))), element("span", "none", " › ")];
  fill(byId("title"), labels.slice(0, -1).flatMap(parent), labels.at(-1));
  byId("heading").classList.toggle("visually-hidden", path.length === 0);
  document.title = [...labels.toReversed(), "sequor"].join(" · ");
}
