// Interprets the state of the cluster. Independent of the DOM.

/** Whether a member responded to the last poll. */
export const responds = (member) => Boolean(member.status) && !member.silence;

/** The leader in the newest term, or undefined. */
export function leaderOf(members) {
  const leaders = members.filter((each) => responds(each) && each.status.role === "leader");
  return leaders.sort((a, b) => b.status.term - a.status.term)[0];
}

/**
 * Each follower's lag in entries, by id; null if unknown. A new leader does not know the lag of unresponsive
 * members, so their last status is used.
 */
export function lags(members) {
  const leader = leaderOf(members);
  if (!leader) return new Map();
  const lag = (member) => {
    const { match_index: match, state } = leader.status.replication[member.id] ?? {};
    const has = member.data_lost ? 0 : match || state === "snapshot" ? match : member.status?.last.index;
    return has == null ? null : Math.max(0, leader.status.last.index - has);
  };
  return new Map(members.filter((each) => each !== leader).map((each) => [each.id, lag(each)]));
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

const explain = (name, { text, remedy }) => `${name} ${text}. What to do: ${remedy}`;

/** The remarks about a member, each with its text, and whether it needs attention. */
function remarksOn(member, leader) {
  const { name, silence, status, votes } = member;
  if (member.data_lost) return [{ text: `${name} runs without its data: see its log`, matters: true }];
  if (!responds(member)) return silence ? [{ text: `${name} does not respond`, matters: true }] : [];
  // Without a leader no member is ready, which the verdict explains. Nor is a learner while it catches up.
  return status.problems
    .filter(({ kind }) => leader || kind !== "not_ready")
    .map((problem) => ({ text: explain(name, problem), matters: votes || problem.kind !== "not_ready" }));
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

/** Judge the cluster: returns health (good, warn, bad), a verdict, a summary, and remarks on members. */
export function judge(state) {
  const { members, quorums } = state;
  const leader = leaderOf(members);
  const found = members.flatMap((each) => remarksOn(each, leader));
  const remarks = found.map((each) => each.text);
  if (!quorums.length) {
    const { name, status } = members[0];
    const summary = status.problems.length ? explain(name, status.problems[0]) : `${name} is starting.`;
    return { health: "warn", verdict: "Not in a cluster", summary, remarks: [] };
  }
  const { voters, majority, passed, spare } = weakest(state, responds);
  if (spare < 0) {
    const summary = `${majority} of ${counted(voters, "voter")} are needed, and ${passed || "none"} ` +
      `respond${passed === 1 ? "s" : ""}. Writes are refused until more are back.`;
    return { health: "bad", verdict: "No quorum", summary, remarks };
  }
  if (!leader) {
    return { health: "warn", verdict: "Electing a leader", summary: "Writes wait for the next leader.", remarks };
  }
  if (weakest(state, (each) => responds(each) && !each.status.full).spare < 0) {
    const summary = "Too few members have space left. Only reads and deletions work until there is room.";
    return { health: "bad", verdict: "Disks full", summary, remarks };
  }
  const more = passed < voters ? "more " : "";
  const next = spare
    ? `The cluster tolerates the loss of ${counted(spare, `${more}voter`)}.`
    : `The cluster cannot lose ${more ? "another" : "a"} voter.`;
  const change = quorums.length > 1 ? " The voters are changing." : "";
  const summary = `${leader.name} leads in term ${leader.status.term}.${change} ${next}`;
  return found.some((each) => each.matters)
    ? { health: "warn", verdict: "Degraded", summary, remarks }
    : { health: "good", verdict: "Healthy", summary, remarks };
}
