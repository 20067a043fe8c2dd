// Draws the `mermaid` blocks of a page in the book's current theme. `cargo xtask book` puts Mermaid
// into the book, so reading it needs no network.

(() => {
  const DARK_THEMES = ["ayu", "coal", "navy"];
  const blocks = [...document.querySelectorAll("code.language-mermaid")];
  if (blocks.length === 0) return;

  const diagrams = blocks.map((code) => ({ source: code.textContent, element: code.parentElement }));
  let drawnTheme;

  async function draw() {
    const isDark = DARK_THEMES.some((name) => document.documentElement.classList.contains(name));
    const theme = isDark ? "dark" : "neutral";
    if (theme === drawnTheme) return;
    drawnTheme = theme;

    mermaid.initialize({
      startOnLoad: false,
      suppressErrorRendering: true,
      theme,
      // With the default fonts, Mermaid can measure a note in one font and draw it in a wider one.
      fontFamily: "sans-serif",
      sequence: { mirrorActors: false },
    });
    for (const [index, diagram] of diagrams.entries()) {
      try {
        const { svg } = await mermaid.render(`diagram-${theme}-${index}`, diagram.source);
        const figure = document.createElement("figure");
        figure.style = "margin: 1em 0; text-align: center";
        figure.dataset.diagram = theme;
        figure.innerHTML = svg;
        diagram.element.replaceWith(figure);
        diagram.element = figure;
      } catch (error) {
        // The reader still sees the diagram's source.
        console.error(`cannot draw diagram ${index + 1}: ${error.message}`);
      }
    }
  }

  // Mermaid is large, so only pages with a diagram load it. `path_to_root` comes from mdBook.
  const script = document.createElement("script");
  script.src = `${path_to_root}mermaid.js`;
  script.onload = () => {
    let drawing = draw();
    const redraw = () => (drawing = drawing.then(draw));
    new MutationObserver(redraw).observe(document.documentElement, { attributeFilter: ["class"] });
  };
  document.head.append(script);
})();
