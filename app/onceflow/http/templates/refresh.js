(() => {
  "use strict";
  const everyMs = 2000;
  const hiddenEveryMs = 10000;
  const answerMs = 10000;
  const lost = document.getElementById("lost");
  const lostFor = document.getElementById("lost-for");
  let title = document.title;
  let answeredMs = Date.now();
  let failures = 0;
  let isAsking = false;
  let timer = 0;

  const selecting = () => {
    const selection = document.getSelection();
    return selection !== null && !selection.isCollapsed;
  };

  const shown = (ms) => {
    const seconds = Math.round(ms / 1000);
    if (seconds < 120) return `${seconds} s`;
    return seconds < 7200 ? `${Math.floor(seconds / 60)} min` : `${Math.floor(seconds / 3600)} h`;
  };

  const replace = (next) => {
    const fresh = next.querySelector("main");
    const opened = new Set();
    for (const each of document.querySelectorAll("main details[open]")) opened.add(each.id);
    for (const each of fresh.querySelectorAll("details")) each.open = opened.has(each.id);
    const at = window.scrollY;
    document.querySelector("main").replaceWith(fresh);
    window.scrollTo({ top: at, behavior: "instant" });
  };

  const tell = () => {
    const isLost = failures > 1;
    document.body.classList.toggle("dead", isLost);
    lost.hidden = !isLost;
    if (isLost) {
      const since = shown(Date.now() - answeredMs);
      lostFor.textContent = ` for ${since}`;
      document.title = `✕ No response for ${since} – ${title.slice(2)}`;
    } else {
      document.title = title;
    }
  };

  const refresh = async () => {
    if (isAsking) return;
    isAsking = true;
    clearTimeout(timer);
    try {
      const signal = AbortSignal.timeout(answerMs);
      const answer = await fetch(location.pathname, { cache: "no-store", signal });
      if (!answer.ok) throw new Error(String(answer.status));
      const next = new DOMParser().parseFromString(await answer.text(), "text/html");
      if (!selecting()) replace(next);
      title = next.title;
      answeredMs = Date.now();
      failures = 0;
    } catch {
      failures += 1;
    }
    isAsking = false;
    tell();
    timer = setTimeout(refresh, document.hidden ? hiddenEveryMs : everyMs);
  };

  document.addEventListener("visibilitychange", () => {
    if (!document.hidden) refresh();
  });
  setInterval(tell, 1000);
  timer = setTimeout(refresh, everyMs);
})();
