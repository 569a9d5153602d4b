// Interprets the state of the cluster. Independent of the DOM.

/** Whether a member responded to the last poll. */
export const responds = (member) => Boolean(member.status) && !member.silence;

/** Whether a member has neither responded nor timed out since the stream was opened. */
export const isUnknown = (member) => !member.status && !member.silence;

/** The leader in the newest term, or undefined. */
export function leaderOf(members) {
  const leaders = members.filter((each) => responds(each) && each.status.role === "leader");
  return leaders.sort((a, b) => b.status.term - a.status.term)[0];
}

/**
 * Each follower's lag, by id: the entries that it lacks or has not applied; null if unknown. A new leader does not
 * know the lag of unresponsive members, so their last status is used.
 */
export function lags(members) {
  const leader = leaderOf(members);
  if (!leader) return new Map();
  const lag = (member) => {
    const { match_index: match, state } = leader.status.replication[member.id] ?? {};
    const has = member.data_lost ? 0 : match || state === "snapshot" ? match : member.status?.last.index;
    if (has == null) return null;
    const unapplied = responds(member) ? leader.status.commit_index - member.status.last_applied : 0;
    return Math.max(0, leader.status.last.index - has, unapplied);
  };
  return new Map(members.filter((each) => each !== leader).map((each) => [each.id, lag(each)]));
}

/**
 * What the plots need of a state, in the form of a sample of the stream's history. A leader's commit index counts only once
 * it has committed an entry of its term: after a restart, it jumps over old entries.
 */
export function sampleOf({ members, seconds }) {
  const leader = leaderOf(members)?.status;
  if (!leader?.leads) return { seconds };
  const { commit_index, term, writes } = leader;
  return { seconds, commit_index, term, writes: writes.counts, lags: [...lags(members)] };
}

/**
 * Estimate a quantile in milliseconds from the counts of a histogram, as Prometheus does; null if it is empty.
 * The first bucket ends at 0.25 ms, each further one at twice the bound before, and the last one has no end.
 */
export function quantile(counts, fraction) {
  let rank = fraction * counts.reduce((sum, each) => sum + each, 0);
  if (!rank) return null;
  let at = 0;
  for (; at < counts.length - 1 && rank > counts[at]; at++) rank -= counts[at];
  const high = 0.25 * 2 ** at;
  const low = at ? high / 2 : 0;
  return at === counts.length - 1 ? low : low + ((high - low) * rank) / counts[at];
}

/** Replace the ids in a line of a node's log with the members' names. names: a Map by id. */
export function withNames(text, names) {
  const name = (id) => names.get(Number(id));
  const one = (all, id, remark = "") => (name(id) ? name(id) + remark.replace(` (${name(id)})`, "") : all);
  return text
    .replace(/\b[Nn]ode (\d+)\b( \([^)]*\))?/g, one)
    .replace(/(?<=\b(?:Voters:|nodes) )\d+(?:, \d+)*\b/g, (ids) => ids.replace(/\d+/g, (id) => name(id) ?? id));
}

const counted = (count, noun) => `${count} ${noun}${count === 1 ? "" : "s"}`;

// The next steps that `zconsensus status` gives for what no member can report itself.
const REMEDIES = {
  silent: "on the machine of a member that does not respond, see its log, and run zconsensus doctor --config FILE",
  majority: "check the network between the members, and start those that are down; if they stop again, their logs say why; only if their data is lost permanently: zconsensus restore",
  link: "if this lasts, check the network between these two members",
  leader: "wait a few seconds for an election; if there is none, the members do not reach each other: see their logs",
};

const WITH_TRACEBACK = ["calls_fail", "release_failed", "schedule_fails", "timers_fail"]; // their subject is a method

const explain = (name, { text, remedy }) => `${name} ${text}${remedy ? `. What to do: ${remedy}` : ""}`;

const isLostQuorum = ({ kind }) => kind === "no_quorum";

/** The problems of a member, each with its name, and whether it needs attention. */
function problemsOf(member, leader) {
  const { name, status, votes } = member;
  const outage = { name, severity: "error", matters: true };
  if (member.data_lost) return [{ ...outage, text: "runs without its data", remedy: "see its log, or zconsensus status" }];
  if (!responds(member)) return [{ ...outage, text: "does not respond" }];
  // Without a leader no member is ready, which the verdict explains. Nor is a learner while it catches up.
  return status.problems
    .filter(({ kind }) => leader || kind !== "not_ready")
    .map((problem) => ({ ...problem, name, matters: votes || problem.kind !== "not_ready" }));
}

/** A remedy that names the members that have logged the cause, which the member that reports a problem does not know. */
function remedyFor({ kind, subject, remedy }, members) {
  const names = members.filter((each) => each.status?.tracebacks?.includes(subject)).map((each) => each.name);
  if (!names.length || !WITH_TRACEBACK.includes(kind)) return remedy;
  const steps = remedy.split("; ").filter((each) => !/traceback|the cause is in/.test(each));
  const logged = kind === "calls_fail" ? "cause" : "traceback"; // a result that cannot be sent has no traceback
  return [...steps, `the ${logged} is in the log of ${names.join(" and of ")}`].join("; ");
}

/** One remark for each different problem, errors first. */
function remarksOn(problems, members) {
  const alike = new Map();
  for (const each of [...problems].sort((a, b) => (b.severity === "error") - (a.severity === "error"))) {
    const key = explain("", each);
    alike.set(key, [...(alike.get(key) ?? []), each]);
  }
  return [...alike.values()].map(([first, ...others]) => {
    const also = others.length ? `. The same holds for ${others.map((each) => each.name).join(", ")}` : "";
    return explain(first.name, { text: first.text + also, remedy: remedyFor(first, members) });
  });
}

/** Count the voters that pass a test, in the quorum with the smallest margin. A joint configuration has two. */
function weakest({ members, quorums }, test) {
  const counts = quorums.map((ids) => {
    const passed = members.filter((each) => ids.includes(each.id) && test(each)).length;
    const majority = Math.floor(ids.length / 2) + 1;
    return { voters: ids.length, majority, passed, spare: passed - majority };
  });
  return counts.sort((a, b) => a.spare - b.spare)[0];
}

export const View = { NO_QUORUM: 0, QUORUM: 1, LEADER: 2 };

/** How much of its cluster the node that has sent a state reaches. Undefined if it has none, or does not know yet. */
export function viewOf(state) {
  if (!state.quorums.length || state.members.some(isUnknown)) return undefined;
  if (weakest(state, responds).spare < 0) return View.NO_QUORUM;
  return leaderOf(state.members) ? View.LEADER : View.QUORUM;
}

/** The verdict of a node that reaches a quorum, but no leader. Only its own link to the leader may have failed. */
function withoutLeader({ members, node }, problems) {
  const own = members.find((each) => each.id === node);
  const follower = members.find((each) => responds(each) && each.status.leader_id);
  const leader = members.find((each) => each.id === follower?.status.leader_id);
  if (!leader || responds(leader) || own.status?.leader_id) {
    const reported = new Set(problems.filter(isLostQuorum).map((each) => each.remedy));
    const remedy = [...reported].join("; ") || REMEDIES.leader;
    return { verdict: "Electing a leader", summary: "Writes wait for the next leader.", remedy };
  }
  const summary = `${own.name} does not reach ${leader.name}, which ${follower.name} follows. Writes may still succeed at the others.`;
  return { verdict: `No leader at ${own.name}`, summary, remedy: REMEDIES.link };
}

/** Judge the cluster: returns health (good, warn, bad, unknown), a verdict, a summary, remarks on members, and maybe a remedy. */
export function judge(state) {
  const { members, quorums } = state;
  const unknown = members.filter(isUnknown).map((each) => each.name);
  if (unknown.length) {
    return { health: "unknown", verdict: "Asking the members", summary: `Waiting for ${unknown.join(", ")}.`, remarks: [] };
  }
  const leader = leaderOf(members);
  const found = members.flatMap((each) => problemsOf(each, leader));
  // Without a leader, the verdict's remedy says how to regain the quorum.
  const remarks = remarksOn(found.map((each) => (!leader && isLostQuorum(each) ? { ...each, remedy: "" } : each)), members);
  if (!quorums.length) {
    const { name, status } = members[0];
    const summary = status.problems.length ? explain(name, status.problems[0]) : `${name} is starting.`;
    return { health: "warn", verdict: "Not in a cluster", summary, remarks: [] };
  }
  const { voters, majority, passed, spare } = weakest(state, responds);
  if (spare < 0) {
    // One node cannot tell whether the others are down, or it is cut off from them.
    const { name } = members.find((each) => each.id === state.node);
    const summary = `${name} reaches ${passed || "none"} of ${counted(voters, "voter")} and needs ${majority}, ` +
      "so it refuses writes. If it is only cut off, the others may still have a quorum.";
    return { health: "bad", verdict: `No quorum at ${name}`, summary, remarks, remedy: REMEDIES.majority };
  }
  if (!leader) return { health: "warn", remarks, ...withoutLeader(state, found) };
  const remedy = members.some((each) => each.silence && !each.data_lost) ? REMEDIES.silent : "";
  if (weakest(state, (each) => responds(each) && !each.status.full).spare < 0) {
    const summary = "Too few members have space left. Only reads and deletions work until there is room.";
    return { health: "bad", verdict: "Disks full", summary, remarks, remedy };
  }
  const more = passed < voters ? "more " : "";
  const next = spare
    ? `The cluster tolerates the loss of ${counted(spare, `${more}voter`)}.`
    : `The cluster cannot lose ${more ? "another" : "a"} voter.`;
  const change = quorums.length > 1 ? " The voters are changing." : "";
  const summary = `${leader.name} leads in term ${leader.status.term}.${change} ${next}`;
  return found.some((each) => each.matters)
    ? { health: "warn", verdict: "Degraded", summary, remarks, remedy }
    : { health: "good", verdict: "Healthy", summary, remarks };
}
