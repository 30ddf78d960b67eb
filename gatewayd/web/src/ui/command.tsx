// A command with a button that copies it.
import { useState } from "preact/hooks";

// A page that came without TLS has no navigator.clipboard.
async function copy(text: string): Promise<boolean> {
  try {
    await navigator.clipboard.writeText(text);
    return true;
  } catch {
    const area = document.createElement("textarea");
    area.value = text;
    area.className = "sr";
    const focused = document.activeElement;
    document.body.append(area);
    area.select();
    const done = document.execCommand("copy");
    area.remove();
    if (focused instanceof HTMLElement) focused.focus();
    return done;
  }
}

export function Command({ text }: { text: string }) {
  const [word, setWord] = useState("Copy");
  const onClick = async () => {
    setWord((await copy(text)) ? "Copied" : "Select it");
    setTimeout(() => setWord("Copy"), 1500);
  };
  return (
    <div class="command">
      {/* biome-ignore lint/a11y/noNoninteractiveTabindex: a long command scrolls, with the keyboard, too. */}
      <code tabIndex={0}>{text}</code>
      <button type="button" onClick={onClick}>
        <span aria-live="polite">{word}</span>
        <span class="sr">: {text}</span>
      </button>
    </div>
  );
}
