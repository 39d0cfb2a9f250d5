"use strict";
// Text reaches the page only as text nodes, so names that users chose cannot become markup.

const $ = id => document.getElementById(id);
const SOURCES = ["gpu", "dram", "nvme", "peer", "computed"];
const CLASSES = ["system", "tools", "context", "reasoning", "output"];
let adminKey = "";
let timer;

function fill(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  element.append(...children.flat(2).filter(it => it !== null));
  return element;
}
const html = (tag, attributes = {}, ...children) => fill(document.createElement(tag), attributes, children);
const svg = (tag, attributes = {}, ...children) => fill(document.createElementNS("http://www.w3.org/2000/svg", tag), attributes, children);
const span = (style, text) => html("span", { class: style }, text);

const sum = numbers => numbers.reduce((all, it) => all + it, 0);
const count = it => new Intl.NumberFormat("en", { notation: it < 1e4 ? "standard" : "compact", maximumFractionDigits: it < 1 ? 2 : it < 100 || it >= 1e4 ? 1 : 0 }).format(it);
const plural = (number, word) => `${count(number)} ${word}${number === 1 ? "" : "s"}`;
const time = ms => ms === null ? "–" : ms < 10 ? `${ms.toFixed(1)} ms` : ms < 1e3 ? `${Math.round(ms)} ms` : `${(ms / 1e3).toFixed(1)} s`;
const ago = seconds => seconds < 100 ? `${Math.round(seconds)} s` : seconds < 6e3 ? `${Math.round(seconds / 60)} min` : `${Math.round(seconds / 3600)} h`;
const percent = share => share === null || Number.isNaN(share) ? "–" : `${Math.round(share * 100)} %`;
const bytes = it => it < 1e6 ? `${count(it / 1e3)} kB` : it < 1e9 ? `${count(it / 1e6)} MB` : `${count(it / 1e9)} GB`;
const short = id => id ? html("code", { title: id }, id.slice(0, 8)) : "–";
const cachedShare = tokens => 1 - tokens.computed / sum(Object.values(tokens));

/** Heads that begin with # are those of numbers. */
function table(heads, rows, empty) {
  const style = at => heads[at].startsWith("#") ? { class: "number" } : {};
  const cell = (it, at) => html("td", { ...style(at), ...(typeof it === "string" && it.length > 24 ? { title: it } : {}) }, it);
  const head = html("tr", {}, heads.map((it, at) => html("th", style(at), it.replace("#", ""))));
  return rows.length ? html("table", {}, head, rows.map(row => html("tr", {}, row.map(cell)))) : span("dim", empty);
}

/** Parts are pairs of a name and a number. */
function bar(parts, whole = sum(parts.map(it => it[1]))) {
  const piece = ([, value], at) => {
    const element = html("i", { class: `c${at % 8}` });
    element.style.width = `${100 * value / (whole || 1)}%`;
    return element;
  };
  return html("div", { class: "bar", title: parts.filter(it => it[1]).map(([name, value]) => `${name} ${value}`).join(", ") }, parts.map(piece));
}

function legend(parts) {
  const item = ([name, value], at) => value === 0 ? null : html("span", {}, html("i", { class: `c${at % 8}` }), value ? `${name} ${count(value)}` : name);
  return parts.map(item).filter(Boolean);
}

/** Each line is a field of the history and its colour. Steps without a value are skipped. */
function plot(all, title, value, note, lines, show, top) {
  const most = top ?? (Math.max(...lines.flatMap(([field]) => all.history.map(it => it[field] ?? 0))) || 1);
  const draw = ([field, style], nth) => {
    const points = all.history.flatMap((it, at) => it[field] === null ? [] : [[at * 59 / (all.history.length - 1), 100 - 100 * it[field] / most]]);
    if (!points.length || nth > 0 && points.every(it => it[1] === 100)) return [];
    const line = `M${points.join("L")}h0`;
    const area = svg("path", { class: `area ${style}`, d: `${line}V100H${points[0][0]}Z` });
    return [nth ? null : area, svg("path", { class: style, d: line })];
  };
  const picture = svg("svg", { viewBox: "0 0 59 100", preserveAspectRatio: "none", role: "img", "aria-label": title },
    svg("path", { class: "axis", d: "M0,0H59M0,100H59" }), lines.flatMap(draw));
  const ends = html("div", { class: "ends" }, span("", `${ago(all.history.length * all.step_s)} ago`), span("", `top ${show(most)}`));
  return html("div", { class: "card" }, html("div", {}, html("h2", {}, title), html("b", {}, value), span("dim", note)), picture, ends);
}

function plots(all) {
  const { total, history } = all;
  // A young cluster's plots begin with its first request.
  if (!$("minutes").value) history.splice(0, Math.min(48, history.findIndex(it => it.requests_s) - 1));
  const last = history.at(-1);
  return [
    plot(all, "Requests per second", count(last.requests_s), `${count(total.requests)} in all, ${plural(total.errors, "error")}`, [["requests_s", "c1"], ["errors_s", "bad"]], count),
    plot(all, "Time to first token, p50", time(total.ttft_p50_ms), `p90 ${time(total.ttft_p90_ms)}`, [["ttft_p50_ms", "c2"], ["ttft_p90_ms", "c4"]], time),
    plot(all, "Prompt tokens from the cache", percent(cachedShare(total.prompt_tokens)), `of ${count(sum(Object.values(total.prompt_tokens)))}`, [["cached_share", "c0"]], percent, 1),
    plot(all, "Output tokens per second", count(last.output_tokens_s), "", [["output_tokens_s", "c5"]], count),
  ];
}

function nodes(all) {
  const row = node => {
    const load = field => sum(node.engines.map(it => it.load[field]));
    const { via, rtt_ms, no_path } = node.path ?? {};
    const path = node.id === all.self ? span("dim", "this node") : no_path ? span("bad", "none") : via ? `${via}, ${time(rtt_ms)}` : "–";
    const models = [...node.engines.map(it => it.model), ...node.standby.map(it => `${it.model} (${it.state})`)];
    const memory = node.engines.length ? bar([["blocks in use", load("active_blocks")]], load("total_blocks")) : "–";
    return [short(node.id), node.site, span(node.state, node.state), count(load("running")), span(load("waiting") ? "warn" : "", count(load("waiting"))), memory, path, models.join(", ") || "–"];
  };
  const first = (a, b) => (a.state === "alive") - (b.state === "alive");
  return table(["Node", "Site", "State", "#Running", "#Waiting", "KV in use", "Path", "Models"], [...all.nodes].sort(first).map(row));
}

/** Nodes on a ring, each site on an arc, and an arrow for each flow of blocks. */
function map(all) {
  const sites = [...new Set(all.nodes.map(it => it.site))];
  const isFew = all.nodes.length <= 10;
  const gap = sites.length > 1 && !isFew ? Math.max(1, all.nodes.length / 24) : 0;
  const steps = all.nodes.length + gap * sites.length;
  const radius = all.nodes.length > 1 ? (isFew ? 112 : 128) : 0;
  const at = (step, far = radius) => [Math.sin, it => -Math.cos(it)].map(it => far * it(2 * Math.PI * step / steps));
  const places = new Map([["bucket", [0, radius ? 0 : 90]]]);
  const [under, over] = [[], []];
  let step = 0;
  for (const site of sites) {
    const [members, from] = [all.nodes.filter(it => it.site === site), step];
    for (const node of members) {
      const [cx, cy] = at(step);
      places.set(node.id, [cx, cy]);
      const about = svg("title", {}, `${node.id.slice(0, 8)} in ${site}: ${node.state}; ${node.blocks.dram} blocks in DRAM, ${node.blocks.nvme} on NVMe`);
      over.push(svg("circle", { cx, cy, r: isFew ? 12 : Math.max(2, Math.min(6, 380 / steps)), class: node.state }, about));
      const label = (text, line) => svg("text", { x: cx * 1.15, y: cy + (cy < -1 ? -37 : 24) + 13 * line }, text.slice(0, 12));
      if (isFew) over.push([node.id.slice(0, 8), site].map(label));
      step += 1;
    }
    if (gap) {
      under.push(svg("path", { class: "site", d: `M${at(from)}A${radius},${radius} 0 ${+(step - 1 - from > steps / 2)} 1 ${at(step - 0.999)}` }));
      const [x, y] = at((from + step - 1) / 2, radius + 26);
      over.push(svg("text", { x: x * 1.1, y }, site.slice(0, 12)));
    }
    step += gap;
  }
  const moves = all.moves.filter(it => places.has(it.from) && places.has(it.to));
  const arrow = move => {
    const [a, b] = [places.get(move.from), places.get(move.to)];
    // Bent to its right, so that the flow back has a way of its own.
    const inward = isFew ? 2 : 4;
    const bend = [(a[0] + b[0]) / inward - (b[1] - a[1]) / 8, (a[1] + b[1]) / inward + (b[0] - a[0]) / 8];
    const before = end => end.map((it, axis) => it + (bend[axis] - it) * (isFew ? 22 : 14) / Math.hypot(bend[0] - end[0], bend[1] - end[1]));
    const width = 0.6 + (isFew ? 3.4 : 1.6) * Math.sqrt(move.bytes / moves[0].bytes);
    const about = svg("title", {}, `${move.from.slice(0, 8)} → ${move.to.slice(0, 8)}: ${bytes(move.bytes)}`);
    return svg("path", { d: `M${before(a)}Q${bend} ${before(b)}`, "stroke-width": width, "marker-end": "url(#head)" }, about);
  };
  if (moves.some(it => it.from === "bucket")) over.push(svg("text", { y: places.get("bucket")[1] }, "bucket"));
  const head = svg("marker", { id: "head", viewBox: "0 0 2 2", refX: 1, refY: 1, orient: "auto", markerWidth: 3.5, markerHeight: 3.5 }, svg("path", { d: "M0,0L2,1L0,2Z" }));
  return svg("svg", { viewBox: "-190 -165 380 330", role: "img", "aria-label": "Blocks between nodes" }, head, under, moves.map(arrow), over);
}

function tiers(all) {
  const listed = counts => Object.entries(counts).sort((a, b) => b[1] - a[1]).filter(it => it[1]).map(([name, value]) => `${name} ${count(value)}`).join(", ") || "none";
  const tier = it => {
    const classes = CLASSES.map(name => [name, it.classes[name] ?? 0]);
    const title = html("b", {}, { gpu: "Engines", dram: "DRAM", nvme: "NVMe" }[it.tier] ?? it.tier);
    return html("div", { class: "tier" },
      html("div", { class: "ends" }, title, span("", `${count(it.blocks)} of ${count(it.slots)} blocks, ${count(it.pinned)} pinned`)),
      bar(classes, it.slots),
      html("div", { class: "legend" }, legend(classes)),
      html("div", { class: "legend" }, span("", `Tenants: ${listed(it.tenants)}`), span("", `Evicted: ${listed(it.evictions)}`)));
  };
  return all.tiers.length ? [...all.tiers.map(tier), html("div", { class: "legend" }, `Prefetched blocks: ${listed(all.prefetch)}`)] : span("dim", "No node holds blocks.");
}

function classes(all) {
  const met = it => it.met + it.missed ? span(it.missed > it.met / 19 ? "bad" : "ok", percent(it.met / (it.met + it.missed))) : span("dim", "no target");
  const row = it => [it.class, count(it.requests), met(it), time(it.ttft_p50_ms), time(it.ttft_p90_ms)];
  return table(["Class", "#Requests", "#SLO met", "#TTFT p50", "#p90"], all.classes.map(row), "No requests in this time.");
}

function requests(all) {
  const row = it => [
    short(it.id), ago(it.age_s), span(it.outcome, it.outcome), time(it.ttft_ms), count(sum(Object.values(it.prompt_tokens))), bar(SOURCES.map(name => [name, it.prompt_tokens[name]])),
    it.miss ?? "–", count(it.output_tokens), time(it.duration_ms), short(it.serving_node), it.tenant, it.session ?? "–", it.model,
  ];
  const heads = ["Request", "#Ago", "Outcome", "#TTFT", "#Prompt", "Prefix from", "Why computed", "#Output", "#Took", "Node", "Tenant", "Session", "Model"];
  return table(heads, all.requests.map(row), "No requests yet.");
}

function notes(all) {
  const who = ids => ids.length > 3 ? `${ids.length} nodes` : ids.map(it => it.slice(0, 8)).join(", ");
  const missing = [...new Set(all.pending.map(it => it.reason))].map(why => `No figures from ${who(all.pending.filter(it => it.reason === why).map(it => it.node))}: ${why}`);
  return [...all.warnings.map(it => `${who(it.nodes)}: ${it.text}`), ...missing].map(it => html("p", { class: "warn" }, it));
}

function show(all) {
  all.nodes.sort((a, b) => a.site.localeCompare(b.site));
  const [alive, sites] = [all.nodes.filter(it => it.state === "alive").length, new Set(all.nodes.map(it => it.site)).size];
  const parts = {
    summary: `Cluster ${all.cluster.slice(0, 8)} · ${alive} of ${plural(all.nodes.length, "node")} alive · ${plural(sites, "site")}`,
    notes: notes(all), plots: plots(all), nodes: nodes(all), map: map(all), tiers: tiers(all), classes: classes(all), requests: requests(all),
    moved: all.moves.length ? `${bytes(sum(all.moves.map(it => it.bytes)))} in ${all.step_s} min` : `none in ${all.step_s} min`,
    events: table(["#Ago", "Node", "Event"], all.events.map(it => [ago(it.age_s), short(it.node), it.text]), "None."),
  };
  // What is being selected stays, so that an id can be copied.
  const isSelected = id => !getSelection().isCollapsed && $(id).contains(getSelection().anchorNode);
  for (const [id, content] of Object.entries(parts)) if (!isSelected(id)) $(id).replaceChildren(...[content].flat());
  const known = [...$("model").options].map(it => it.value);
  const models = new Set(all.nodes.flatMap(it => [...it.engines, ...it.standby]).map(it => it.model));
  $("model").append(...[...models].filter(it => !known.includes(it)).map(it => html("option", { value: it }, it)));
}

const bearer = key => key ? { authorization: `Bearer ${key}` } : {};
const failure = async response => (await response.json().catch(() => null))?.error?.message ?? `status ${response.status}`;

async function refresh() {
  let pause = 2000;
  try {
    if (document.hidden) return;
    const query = $("minutes").value && `?minutes=${$("minutes").value}`;
    const response = await fetch(`admin/v1/snapshot${query}`, { headers: bearer(adminKey), signal: AbortSignal.timeout(10000) });
    const isRefused = response.status === 403;
    $("login").hidden = !isRefused;
    if (isRefused) {
      document.querySelector("main").hidden = true;
      $("notes").replaceChildren(...(adminKey ? [html("p", { class: "bad" }, "That key is not an admin key of this node.")] : []));
      return;
    }
    if (!response.ok) throw new Error(await failure(response));
    const all = await response.json();
    show(all);
    document.querySelector("main").hidden = false;
    pause = all.refresh_ms;
  } catch (error) {
    $("notes").replaceChildren(html("p", { class: "bad" }, `Not current, because this node does not answer (${error.message}). Any other node has the same console.`));
  } finally {
    clearTimeout(timer);
    timer = setTimeout(refresh, pause);
  }
}

const messages = [];
const session = `console-${Date.now()}`;

async function ask(question, answer) {
  const body = { model: $("model").value, messages: [...messages, { role: "user", content: question }], max_tokens: 256, stream: true };
  const headers = { "content-type": "application/json", "x-dynamo-session-id": session, ...bearer($("api-key").value.trim()) };
  const response = await fetch("v1/chat/completions", { method: "POST", headers, body: JSON.stringify(body) });
  if (response.status === 401) $("api-key").hidden = false;
  if (response.status === 404 && !response.headers.has("request-id")) throw new Error("This is the admin listener, which serves no models.");
  if (!response.ok) throw new Error(await failure(response));
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let [rest, content] = ["", ""];
  for (let read = await reader.read(); !read.done; read = await reader.read()) {
    const lines = (rest + read.value).split("\n");
    rest = lines.pop();
    for (const event of lines.filter(it => it.startsWith("data: {")).map(it => JSON.parse(it.slice(6)))) {
      if (event.error) throw new Error(event.error.message);
      const delta = event.choices?.[0]?.delta ?? {};
      if (delta.reasoning_content) answer.append(span("dim", delta.reasoning_content));
      answer.append(delta.content ?? "");
      content += delta.content ?? "";
    }
    $("talk").scrollTop = $("talk").scrollHeight;
  }
  messages.push(body.messages.at(-1), { role: "assistant", content });
}

$("chat").onsubmit = async event => {
  event.preventDefault();
  const [question, answer, button] = [$("question").value, html("p"), $("chat").querySelector("button")];
  $("talk").append(html("p", { class: "user" }, question), answer);
  button.disabled = true;
  await ask(question, answer).then(() => $("question").value = "", error => answer.append(span("bad", error.message)));
  button.disabled = false;
};
$("login").onsubmit = event => {
  event.preventDefault();
  adminKey = $("key").value.trim();
  refresh();
};
$("theme").onclick = () => {
  const { style } = document.documentElement;
  const isDark = style.colorScheme ? style.colorScheme === "dark" : matchMedia("(prefers-color-scheme: dark)").matches;
  localStorage.theme = style.colorScheme = isDark ? "light" : "dark";
};
$("minutes").onchange = document.onvisibilitychange = refresh;
$("legend").append(...legend(SOURCES.map(it => [it])));
document.documentElement.style.colorScheme = localStorage.theme ?? "";
refresh();
