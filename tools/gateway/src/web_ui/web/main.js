// The entry point: passes each line from the gateway to its views, and shows the cluster's status in the header.

import { showBrokers } from "./brokers.js";
import { showPanel } from "./buttons.js";
import { showCharts } from "./charts.js";
import { byId, fill, set, withCode } from "./dom.js";
import { showEvents } from "./events.js";
import { formatTime } from "./format.js";
import { showKeys } from "./keys.js";
import { showLists } from "./lists.js";
import { Live } from "./live.js";
import { showLog } from "./log.js";
import { showCurrentPage, startNavigation } from "./navigation.js";
import { closePanels, connectPanels } from "./panel.js";
import { currentRoute } from "./url.js";
import { onExpand } from "./values.js";

const main = document.querySelector("main");
const loginForm = byId("login");
let lastUpdateMs = null;

function showStatus(kind, text) {
  set(byId("state"), { className: kind });
  fill(byId("state"), withCode(text));
}

/** Returns the cluster's status: a CSS class, and a short description. */
function clusterStatus({ leader, brokers }) {
  const unreachable = brokers.filter((broker) => !broker.reachable).map((broker) => broker.id);
  const voters = brokers.filter((broker) => broker.voter);
  const reachable = voters.filter((broker) => broker.reachable).length;
  const quorum = (voters.length >> 1) + 1;
  if (leader !== null) {
    const condition = brokers.find((broker) => broker.id === leader).metrics.condition;
    if (condition) return ["bad", `Broker ${leader} is the leader, but is not ready: ${condition}.`];
    if (unreachable.length === 0) return ["good", `Broker ${leader} is the leader. All brokers are reachable.`];
    const subject = unreachable.length === 1 ? `Broker ${unreachable} is` : `Brokers ${unreachable.join(", ")} are`;
    return ["warning", `Broker ${leader} is the leader. ${subject} unreachable. The cluster is still available.`];
  }
  if (unreachable.length === brokers.length) {
    return ["bad", "The cluster is unreachable. Showing the last known state."];
  }
  if (reachable >= quorum) return ["bad", "No leader: an election is in progress."];
  return ["bad", `No leader: a quorum needs ${quorum} of the ${voters.length} brokers. Writes are waiting.`];
}

const live = new Live({
  line({ overview, panel, log, keys }) {
    if (log) showLog(log);
    if (keys) showKeys(keys);
    if (log || keys) byId(log ? "records" : "keys").classList.remove("loading");
    if (!overview) return;
    const isFirst = main.hidden;
    lastUpdateMs = Date.now();
    set(loginForm, { hidden: true });
    set(main, { hidden: false, className: "" });
    if (isFirst) navigate();
    showStatus(...clusterStatus(overview));
    showPanel(panel, overview);
    showBrokers(overview, panel);
    showEvents(overview.events);
    showLists(overview);
    showCharts(overview);
  },
  disconnected(reason) {
    set(main, { className: "stale" });
    const stale = lastUpdateMs ? `Showing the state at ${formatTime(lastUpdateMs)}. ` : "";
    showStatus("bad", `${reason} ${stale}Reconnecting…`);
  },
  unauthorized(hadToken) {
    closePanels();
    set(main, { hidden: true });
    set(loginForm, { hidden: false });
    showStatus("", "A bearer token is required.");
    byId("login-error").textContent = hadToken ? "The gateway rejected this token." : "";
    loginForm.elements.token.focus();
  },
});

loginForm.addEventListener("submit", (event) => {
  event.preventDefault();
  live.useToken(loginForm.elements.token.value.trim());
  loginForm.reset();
});

function navigate() {
  const { path, query } = currentRoute();
  const { producer = "" } = path[0] === "log" ? query : {};
  const { prefix = "", key = "" } = path[0] === "keys" ? query : {};
  // The results of the previous filters are dimmed until the next response, which can take seconds during an outage.
  if (live.setFilters({ producer, prefix, key })) {
    for (const id of ["records", "keys"]) byId(id).classList.add("loading");
  }
  if (main.hidden) return;
  showCurrentPage();
  showLog();
}

onExpand((parameters, signal) => live.get("page/value", parameters, signal));
connectPanels((parameters, signal) => live.get("page/console", parameters, signal));
startNavigation(navigate);
